//! Connects to the object store or the directory that holds an archive.

use std::path::absolute;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreScheme};
use rustix::fs::Mode;
use tokio::time::timeout;
use tonic::transport::Uri;
use url::Url;

/// Names a file with the certificates of further authorities, as for Amazon's tools.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
/// The time that a transfer gets besides that for its bytes. It is the library's limit for any
/// other request.
const REQUEST_TIME: Duration = Duration::from_secs(30);
/// A transfer fails if it is slower than this many bytes a second, which is 32 kbit/s.
const BYTES_PER_SECOND_MIN: u64 = 4000;

type Variables = [(String, String)];

/// The clients of one store.
#[derive(Clone)]
pub struct ObjectStoreClients {
    /// For listings, deletions and small objects.
    pub quick: Arc<dyn ObjectStore>,
    /// For parts. It has no useful time limit of its own, so its calls go through [`transfer`].
    pub bulk: Arc<dyn ObjectStore>,
}

impl ObjectStoreClients {
    pub fn of(store: Arc<dyn ObjectStore>) -> ObjectStoreClients {
        ObjectStoreClients {
            quick: store.clone(),
            bulk: store,
        }
    }

    /// Also returns the archive's prefix in the store.
    pub fn open(place: &str, variables: &Variables) -> anyhow::Result<(ObjectStoreClients, Path)> {
        // The HTTP client takes the process's default provider. The call fails harmlessly if an
        // earlier `open` has installed it already.
        let _ = journal_client::tls::provider().install_default();
        let cannot_open = || format!("cannot open the archive {place}");
        let url = url_of(place)?;
        let (scheme, root) = ObjectStoreScheme::parse(&url).with_context(cannot_open)?;
        let stores = match scheme {
            ObjectStoreScheme::Local => ObjectStoreClients::of(files()),
            ObjectStoreScheme::Memory => ObjectStoreClients::of(client(&url, &scheme, &[])?),
            _ => {
                // The operator's own variables come later, and win.
                let variables = &variables_for(&scheme, variables);
                let mut settings = Vec::new();
                if has_plain_endpoint(&scheme, variables)? {
                    // As in Amazon's tools, the scheme decides.
                    settings.push(("allow_http".to_owned(), "true".to_owned()));
                }
                let quick = [&settings[..], variables].concat();
                settings.push(("timeout".to_owned(), "1 day".to_owned()));
                let bulk = [&settings[..], variables].concat();
                ObjectStoreClients {
                    quick: client(&url, &scheme, &quick).with_context(cannot_open)?,
                    bulk: client(&url, &scheme, &bulk).with_context(cannot_open)?,
                }
            }
        };
        Ok((stores, root))
    }
}

/// Gives a transfer the time that its bytes need on a very slow link. With a fixed limit, such a
/// link would carry the same part again and again, and never a whole one.
pub async fn transfer<T>(
    bytes: u64,
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    let limit = REQUEST_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
    let too_slow = |_| object_store::Error::Generic {
        store: "storage",
        source: format!("{bytes} bytes took more than {limit:?}").into(),
    };
    timeout(limit, request).await.map_err(too_slow)?
}

/// An error of the store, with each of its causes once. The library repeats most of them.
pub fn store_error(error: object_store::Error) -> anyhow::Error {
    let mut text = String::new();
    for cause in anyhow::Chain::new(&error).map(|it| it.to_string()) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    if text.contains("UnknownIssuer") {
        text += &format!(" (name your authority's certificate in {CA_BUNDLE} or SSL_CERT_FILE)");
    }
    anyhow!(text)
}

/// The variables that the provider's own tools would read. The library also takes names such as
/// `REGION`, which belong to other programs. An empty value is what a template leaves of no value.
fn variables_for(scheme: &ObjectStoreScheme, variables: &Variables) -> Vec<(String, String)> {
    let prefixes: &[&str] = match scheme {
        ObjectStoreScheme::AmazonS3 => &["AWS_"],
        ObjectStoreScheme::MicrosoftAzure => &["AZURE_", "IDENTITY_ENDPOINT"],
        _ => &["GOOGLE_", "SERVICE_ACCOUNT"],
    };
    let counts = |(name, value): &&(String, String)| {
        !value.is_empty() && prefixes.iter().any(|prefix| name.starts_with(prefix))
    };
    variables.iter().filter(counts).cloned().collect()
}

fn url_of(place: &str) -> anyhow::Result<Url> {
    let directory = || Url::from_directory_path(absolute(place).ok()?).ok();
    let url = Url::parse(place).ok().or_else(directory);
    url.with_context(|| format!("`{place}` is neither a URL nor a directory"))
}

fn files() -> Arc<dyn ObjectStore> {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    // Enable fsync, because the copier writes each part only once, so a part that a power failure
    // damaged would stay damaged.
    let files = LocalFileSystem::new().with_fsync(true);
    // Each checkpoint has a directory, which must go with its last file.
    Arc::new(files.with_automatic_cleanup(true))
}

fn client(
    url: &Url,
    scheme: &ObjectStoreScheme,
    variables: &Variables,
) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let bucket = url.host_str().unwrap_or_default();
    ensure!(
        bucket.is_empty() || is_name(bucket),
        "`{bucket}` is no name of a bucket"
    );
    if *scheme != ObjectStoreScheme::AmazonS3 {
        let opened = object_store::parse_url_opts(url, variables.iter().cloned());
        return Ok(opened.map_err(store_error)?.0.into());
    }
    let mut builder = AmazonS3Builder::new()
        .with_url(url.as_str())
        .with_client_options(with_authorities(variables)?);
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    Ok(Arc::new(builder.build().map_err(store_error)?))
}

fn with_authorities(variables: &Variables) -> anyhow::Result<ClientOptions> {
    let Some((_, file)) = variables.iter().find(|(name, _)| name == CA_BUNDLE) else {
        return Ok(ClientOptions::new());
    };
    let bundle = std::fs::read(file).with_context(|| format!("{CA_BUNDLE}: cannot read {file}"))?;
    let certificates = Certificate::from_pem_bundle(&bundle).unwrap_or_default();
    ensure!(
        !certificates.is_empty(),
        "{CA_BUNDLE}: {file} holds no certificate in the PEM format"
    );
    let add = ClientOptions::with_root_certificate;
    Ok(certificates.into_iter().fold(ClientOptions::new(), add))
}

/// What the library makes of a variable's value.
enum Use {
    /// The address of the storage.
    Endpoint,
    /// The address of a service that hands out credentials.
    Url,
    /// A part of a host's name.
    Name,
    /// The path of a URL.
    Path,
    /// A part of a request's header.
    Header,
    Other,
}

fn use_of(scheme: &ObjectStoreScheme, variable: &str) -> Use {
    use AmazonS3ConfigKey as S3;
    use AzureConfigKey as Azure;
    let name = variable.to_ascii_lowercase();
    match scheme {
        ObjectStoreScheme::AmazonS3 => match name.parse() {
            Ok(S3::Endpoint | S3::S3Endpoint) => Use::Endpoint,
            Ok(S3::StsEndpoint | S3::MetadataEndpoint | S3::ContainerCredentialsFullUri) => {
                Use::Url
            }
            Ok(S3::Region | S3::DefaultRegion) => Use::Name,
            Ok(S3::ContainerCredentialsRelativeUri) => Use::Path,
            Ok(S3::AccessKeyId | S3::Token) => Use::Header,
            _ => Use::Other,
        },
        ObjectStoreScheme::MicrosoftAzure => match name.parse() {
            Ok(Azure::Endpoint) => Use::Endpoint,
            Ok(Azure::MsiEndpoint | Azure::AuthorityHost) => Use::Url,
            Ok(Azure::AccountName) => Use::Name,
            _ => Use::Other,
        },
        ObjectStoreScheme::GoogleCloudStorage => match name.parse() {
            Ok(GoogleConfigKey::BaseUrl) => Use::Endpoint,
            _ => Use::Other,
        },
        _ => Use::Other,
    }
}

/// Whether the variables name a server without TLS. Fails for a value at which `object_store` would
/// panic in its first request.
fn has_plain_endpoint(scheme: &ObjectStoreScheme, variables: &Variables) -> anyhow::Result<bool> {
    let mut is_plain = false;
    for (name, value) in variables {
        match use_of(scheme, name) {
            Use::Endpoint => is_plain |= is_plain_url(name, value)?,
            Use::Url => drop(is_plain_url(name, value)?),
            Use::Name => ensure!(is_name(value), "{name} is `{value}`, which is no name"),
            Use::Path => drop(is_plain_url(name, &format!("http://localhost{value}"))?),
            Use::Header => ensure!(
                !value.contains(char::is_control),
                "{name} has a line break or another control character"
            ),
            Use::Other => {}
        }
    }
    Ok(is_plain)
}

fn is_plain_url(variable: &str, value: &str) -> anyhow::Result<bool> {
    // A request passes through both parsers.
    let uri = Url::parse(value).ok().and(value.parse::<Uri>().ok());
    match uri.as_ref().and_then(Uri::scheme_str) {
        Some("https") => Ok(false),
        Some("http") => Ok(true),
        _ => {
            bail!("{variable} is `{value}`, but must be a URL such as https://s3.example.com:9000")
        }
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
    text.chars().all(is_allowed) && Url::parse(&format!("https://a.{text}.example")).is_ok()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    fn refusal(place: &str, name: &str, value: &str) -> Option<String> {
        let opened = ObjectStoreClients::open(place, &[(name.into(), value.into())]);
        opened.err().map(|error| format!("{error:#}"))
    }

    #[test]
    fn an_endpoint_that_is_no_url_is_refused() {
        for (place, name) in [
            ("s3://backup", "AWS_ENDPOINT"),
            ("s3://backup", "AWS_ENDPOINT_URL"),
            ("s3://backup", "AWS_ENDPOINT_URL_S3"),
            ("az://backup", "AZURE_STORAGE_ENDPOINT"),
            ("gs://backup", "GOOGLE_BASE_URL"),
        ] {
            for value in [
                "127.0.0.1:9000",
                "minio:9000",
                " http://a",
                "http://a:99999",
            ] {
                let error = refusal(place, name, value).expect(value);
                assert!(error.starts_with(name), "{error}");
            }
        }
        assert_eq!(
            refusal("s3://backup", "AWS_ENDPOINT", "http://a:9000"),
            None
        );
    }

    #[test]
    fn other_values_that_no_request_can_carry_are_refused() {
        for (name, value) in [
            ("AWS_REGION", "eu west"),
            ("AWS_REGION", "xn--a"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/a b"),
            ("AWS_ACCESS_KEY_ID", "backup\n"),
            (CA_BUNDLE, "/dev/null"),
        ] {
            let error = refusal("s3://backup", name, value).expect(name);
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn empty_values_and_other_programs_variables_do_not_count() {
        for (name, value) in [(CA_BUNDLE, ""), ("AWS_ENDPOINT", ""), ("ENDPOINT", "foo")] {
            assert_eq!(refusal("s3://backup", name, value), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_ends_and_a_hanging_one_fails() {
        let taking = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            Ok(())
        };
        assert!(transfer(8 << 20, taking(600)).await.is_ok());
        assert!(transfer(1000, taking(60)).await.is_err());
    }
}
