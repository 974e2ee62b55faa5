use super::*;

fn load(args: &[&str]) -> Result<Config, ConfigLoadError> {
    Config::load(
        std::iter::once("etcd-adapter").chain(args.iter().copied()),
        BTreeMap::new(),
    )
}

fn problems(args: &[&str]) -> String {
    load(args).unwrap_err().to_string()
}

#[test]
fn srv_5_the_peer_port_is_as_strict_as_the_client_port() {
    let closed = |clients: &str, peer: &str, more: &str| {
        let flags = format!(
            "--journal-endpoints=h:1 --cert-file=c --key-file=k --listen-client-urls={clients} \
             --advertise-client-urls={clients} --listen-peer-urls={peer} {more}"
        );
        let peers = load(&flags.split_whitespace().collect::<Vec<_>>())
            .unwrap()
            .peers;
        assert_eq!(peers.listen.len() + peers.closed.len(), 1);
        peers.closed.first().map(|(_, why)| *why)
    };
    let socket = "unix:///a";
    let near = "http://127.0.0.1:1";
    let far = "http://10.0.0.1:1";
    let secured = "https://127.0.0.1:1";
    for (clients, peer) in [
        (socket, socket),
        (near, socket),
        (near, near),
        (far, near),
        (far, far),
    ] {
        assert_eq!(closed(clients, peer, ""), None, "{clients} {peer}");
    }
    assert_eq!(
        [closed(socket, near, ""), closed(near, far, "")],
        [Some(UnsafePeerReason::Farther); 2]
    );
    assert_eq!(
        closed(&format!("{far},{secured}"), near, ""),
        Some(UnsafePeerReason::ClientsUseTls)
    );
    for unchecked in ["--peer-cert-file=c --peer-key-file=k", "--peer-auto-tls"] {
        assert_eq!(closed(near, secured, unchecked), None);
        assert_eq!(
            closed(
                near,
                secured,
                &format!("{unchecked} --peer-client-cert-auth")
            ),
            Some(UnsafePeerReason::Demanded)
        );
        assert_eq!(
            closed(secured, secured, unchecked),
            Some(UnsafePeerReason::ClientsUseTls)
        );
    }
    assert_eq!(
        closed(
            secured,
            secured,
            "--peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca"
        ),
        None
    );
    assert!(
        problems(&["--journal-endpoints=h:1", "--listen-peer-urls", secured])
            .contains("peer-auto-tls")
    );
}

#[test]
fn peers_are_the_initial_cluster_without_this_adapter() {
    let cluster = "--initial-cluster=a=http://h1:2380,b=http://h2:2380,b=http://h3:2380";
    let known = load(&["--ephemeral", "--name=a", cluster])
        .unwrap()
        .peers
        .known;
    assert_eq!(
        known
            .iter()
            .map(|url| url.text.as_str())
            .collect::<Vec<_>>(),
        ["http://h2:2380", "http://h3:2380"]
    );
    assert!(
        problems(&["--ephemeral", "--initial-cluster=http://h1:2380"]).contains("initial-cluster")
    );
}

#[test]
fn an_adapter_has_a_name() {
    assert_eq!(load(&["--ephemeral"]).unwrap().name, "default");
    assert!(problems(&["--ephemeral", "--name="]).contains("name: it must not be empty"));
}

#[test]
fn an_ephemeral_adapter_needs_one_flag() {
    let config = load(&["--ephemeral"]).unwrap();
    assert!(matches!(config.source, JournalSource::Ephemeral));
    assert_eq!(
        config.listen_client[0].place,
        SocketAddress::Tcp("localhost:2379".into())
    );
    assert_eq!(config.limits.request_timeout(), Duration::from_secs(7));
    assert_eq!(config.limits.lease_ttl_min(), 2);
    assert_eq!(config.transport.keepalive_min_time, Duration::from_secs(5));
    assert_eq!(config.limits.quota_bytes, Some(2 << 30));
    assert!(config.ignored.is_empty());
}

#[test]
fn an_ephemeral_adapter_opens_no_peer_port() {
    let urls = [
        "--listen-client-urls=unix:///run/a.sock",
        "--advertise-client-urls=http://a:1",
    ];
    for peer in [
        "--listen-peer-urls=http://0.0.0.0:0",
        "--listen-peer-urls=https://127.0.0.1:0",
    ] {
        let config =
            load(&[&["--ephemeral", "--unsafe-no-fsync=true", peer], &urls[..]].concat()).unwrap();
        assert!(
            config.peers.listen.is_empty() && config.ignored[0].starts_with("listen-peer-urls")
        );
    }
}

#[test]
fn mt_6_the_default_quota_is_two_gib_and_it_can_be_disabled() {
    let quota = |flags: &[&str]| {
        load(&[&["--ephemeral"], flags].concat())
            .unwrap()
            .limits
            .quota_bytes
    };
    assert_eq!(quota(&[]), Some(2 << 30));
    assert_eq!(quota(&["--quota-backend-bytes=0"]), Some(2 << 30));
    assert_eq!(quota(&["--quota-backend-bytes=1000000"]), Some(1_000_000));
    assert_eq!(quota(&["--quota-backend-bytes=8GiB"]), Some(8 << 30));
    assert_eq!(quota(&["--quota-backend-bytes=-1"]), None);
}

#[test]
fn the_flags_of_kubeadm_are_understood() {
    let flags = "--name=a --feature-gates=InitialCorruptCheck=true --listen-client-urls=https://127.0.0.1:2379 \
        --advertise-client-urls=https://10.0.0.1:2379 --listen-peer-urls=https://10.0.0.1:2380 \
        --initial-advertise-peer-urls=https://10.0.0.1:2380 --data-dir=/var/lib/etcd --cert-file=c --key-file=k \
        --trusted-ca-file=ca --client-cert-auth=true --peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca \
        --peer-client-cert-auth=true --snapshot-count=10000 --listen-metrics-urls=http://127.0.0.1:2381 \
        --watch-progress-notify-interval=5s --initial-cluster=a=https://10.0.0.1:2380 \
        --journal-endpoints=10.0.0.2:7400";
    let args: Vec<_> = flags.split_whitespace().collect();
    let config = load(&args).unwrap();
    assert_eq!(config.progress_interval, Duration::from_secs(5));
    assert!(config.tls.unwrap().clients.is_some());
    assert_eq!(config.ignored, ["snapshot-count"]);
    assert!(
        config.peers.tls.unwrap().clients.unwrap().servers_only && config.peers.listen.len() == 1
    );
    assert!(
        config.peers.known.is_empty(),
        "an adapter is not its own peer"
    );
}

#[test]
fn the_examples_of_the_docs_are_valid() {
    let read = |path: &str| {
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
    };
    let pod = read("../deploy/etcd-adapter.pod.yaml");
    let flags: Vec<_> = pod
        .split_whitespace()
        .filter(|word| word.starts_with("--"))
        .collect();
    let config = load(&flags).unwrap();
    assert!(
        flags.len() > 9 && config.ignored.is_empty(),
        "{:?}",
        config.ignored
    );

    // The unit's variables, and then those that the page adds to /etc/default/journal.
    let text = read("../deploy/etcd-adapter.service") + &read("../../docs/standalone/install.md");
    let lines = text
        .lines()
        .map(|line| line.trim().trim_start_matches("Environment="));
    let variables = lines.filter(|line| line.starts_with("ETCD_") || line.starts_with("JOURNAL_"));
    let environment: BTreeMap<_, _> = variables
        .filter_map(|line| line.split_once('='))
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect();
    let config = Config::load(["etcd-adapter"], environment).unwrap();
    assert!(
        config.ignored.is_empty() && config.peers.listen.len() == 1,
        "{:?}",
        config.ignored
    );
}

#[test]
fn the_variables_of_a_kubernetes_service_cause_no_warning() {
    let names = [
        "ETCD_SERVICE_HOST",
        "ETCD_SERVICE_PORT_CLIENT",
        "ETCD_PORT",
        "ETCD_PORT_2379_TCP_ADDR",
        "ETCD_NAEM",
    ];
    let environment = names.map(|name| (name.to_owned(), "1".to_owned()));
    assert_eq!(
        Config::load(["etcd-adapter", "--ephemeral"], environment.into())
            .unwrap()
            .ignored,
        ["ETCD_NAEM"]
    );
}

#[test]
fn flags_of_older_kubeadm_mean_the_same() {
    let of = |flags: &[&str]| {
        load(&[&["--ephemeral"], flags].concat()).map(|config| config.progress_interval)
    };
    let old = "--experimental-watch-progress-notify-interval=5s";
    assert_eq!(of(&[old]).unwrap(), Duration::from_secs(5));
    let both = of(&[old, "--watch-progress-notify-interval=6s"])
        .unwrap_err()
        .to_string();
    assert!(both.contains("drop one of the two"), "{both}");
    let variable = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL".to_owned();
    let config = Config::load(
        ["etcd-adapter", "--ephemeral"],
        BTreeMap::from([(variable, "7s".to_owned())]),
    );
    let config = config.unwrap();
    assert_eq!(
        (config.progress_interval, config.ignored.len()),
        (Duration::from_secs(7), 0)
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        file.path(),
        "ephemeral: true\nexperimental-watch-progress-notify-interval: 8s\n",
    )
    .unwrap();
    let config = load(&["--config-file", file.path().to_str().unwrap()]).unwrap();
    assert_eq!(config.progress_interval, Duration::from_secs(8));
}

#[test]
fn one_dash_equals_two_and_the_last_value_wins() {
    let config = load(&[
        "-ephemeral",
        "-name",
        "a",
        "--name=b",
        "-client-cert-auth=false",
    ])
    .unwrap();
    assert_eq!(config.name, "b");
}

#[test]
fn srv_5_every_flag_of_etcd_is_known() {
    for line in super::ETCD_FLAGS.lines() {
        let flag = match line.strip_suffix('?') {
            Some(name) => format!("--{name}"),
            None => format!("--{line}=1"),
        };
        let loaded = load(&["--ephemeral", &flag]);
        assert!(
            !matches!(loaded, Err(ConfigLoadError::Usage(_))),
            "{flag}: {loaded:?}"
        );
    }
}

#[test]
fn a_time_of_zero_means_the_default() {
    let of = |flags: &[&str]| load(&[&["--ephemeral"], flags].concat()).unwrap();
    let usual = of(&[]);
    for flags in [
        [
            "--grpc-keepalive-interval=0s",
            "--grpc-keepalive-timeout=5s",
        ],
        [
            "--grpc-keepalive-interval=5s",
            "--grpc-keepalive-timeout=0s",
        ],
    ] {
        assert_eq!(of(&flags).transport, usual.transport, "{flags:?}");
    }
    assert_eq!(
        of(&["--watch-progress-notify-interval=0s"]).progress_interval,
        usual.progress_interval
    );
    assert_eq!(
        of(&["--warning-unary-request-duration=0s"]).slow,
        usual.slow
    );
}

#[test]
fn an_unknown_flag_is_an_error() {
    assert!(matches!(
        load(&["--ephemeral", "--no-such-flag"]),
        Err(ConfigLoadError::Usage(_))
    ));
    assert!(
        problems(&["--ephemeral", "--feature-gates=NoSuch=true"]).contains("no such feature gate")
    );
}

#[test]
fn srv_5_flags_that_are_unsafe_to_ignore_are_refused_with_advice() {
    assert!(
        problems(&["--journal-endpoints=h:1", "--unsafe-no-fsync"]).contains("the journal decides")
    );
    assert!(problems(&["--ephemeral", "--force-new-cluster"]).contains("etcd-adapter recover"));
    assert!(problems(&["--ephemeral", "--discovery-token=t"]).contains("--journal-endpoints"));
    assert!(
        load(&[
            "--ephemeral",
            "--force-new-cluster=false",
            "--discovery-srv="
        ])
        .is_ok()
    );
}

#[test]
fn all_problems_are_reported_together() {
    let text = problems(&[
        "--listen-client-urls=localhost",
        "--max-txn-ops=many",
        "--client-crl-file=r",
    ]);
    for name in [
        "listen-client-urls",
        "max-txn-ops",
        "trusted-ca-file",
        "journal-endpoints",
    ] {
        assert!(text.contains(name), "{name} is missing in {text}");
    }
}

#[test]
fn a_flag_and_its_variable_exclude_each_other() {
    let environment = BTreeMap::from([("ETCD_NAME".to_owned(), "a".to_owned())]);
    let config = Config::load(["etcd-adapter", "--ephemeral"], environment.clone()).unwrap();
    assert_eq!(config.name, "a");
    let both = Config::load(["etcd-adapter", "--ephemeral", "--name=b"], environment).unwrap_err();
    assert!(both.to_string().contains("ETCD_NAME"));
}

#[test]
fn the_variables_of_the_journal_tool_name_the_nodes() {
    let endpoints = |flags: &[&str]| {
        let environment =
            BTreeMap::from([("JOURNAL_ENDPOINTS".to_owned(), "variable:1".to_owned())]);
        match Config::load([&["etcd-adapter"], flags].concat(), environment)
            .unwrap()
            .source
        {
            JournalSource::Cluster(journal) => journal.endpoints,
            JournalSource::Ephemeral => Vec::new(),
        }
    };
    assert_eq!(endpoints(&[]), ["variable:1"]);
    assert_eq!(endpoints(&["--journal-endpoints=flag:1"]), ["flag:1"]);
    assert_eq!(endpoints(&["--ephemeral"]), [""; 0]);
}

#[test]
fn a_configuration_file_replaces_all_flags() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "name: of-the-file\nephemeral: true\nsnapshot-count: 10000\nmax-txn-ops: 7\n";
    std::fs::write(file.path(), text).unwrap();
    let path = file.path().to_str().unwrap();
    let config = load(&[
        "--config-file",
        path,
        "--name=of-a-flag",
        "--max-request-bytes=1",
    ])
    .unwrap();
    assert_eq!(
        (config.name.as_str(), config.limits.txn_ops),
        ("of-the-file", 7)
    );
    assert_eq!(config.limits.request_bytes, 1572864);
    let ignored = [
        "name (overridden by config-file)",
        "max-request-bytes (overridden by config-file)",
        "snapshot-count",
    ];
    assert!(
        ignored
            .iter()
            .all(|name| config.ignored.iter().any(|ignored| ignored == name)),
        "{:?}",
        config.ignored
    );

    let environment = BTreeMap::from([("ETCD_CONFIG_FILE".to_owned(), path.to_owned())]);
    assert_eq!(
        Config::load(["etcd-adapter"], environment).unwrap().name,
        "of-the-file"
    );
    std::fs::write(
        file.path(),
        "ephemeral: true\nno-such-flag: 1\nmax-txn-ops: many\n",
    )
    .unwrap();
    let text = problems(&["--config-file", path]);
    assert!(
        text.contains("no flag `no-such-flag`") && text.contains("the file's max-txn-ops"),
        "{text}"
    );
    assert!(problems(&["--config-file", "/no/such/file"]).contains("cannot be read"));
}

#[test]
fn retention_is_parsed_by_its_mode() {
    let of = |args: &[&str]| load(&[&["--ephemeral"], args].concat()).unwrap().compaction;
    assert_eq!(of(&[]), AutoCompaction::Off);
    assert_eq!(
        of(&["--auto-compaction-retention=2"]),
        AutoCompaction::Periodic(Duration::from_secs(7200))
    );
    assert_eq!(
        of(&["--auto-compaction-retention=5m"]),
        AutoCompaction::Periodic(Duration::from_secs(300))
    );
    let revisions = of(&[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=1000",
    ]);
    assert_eq!(revisions, AutoCompaction::Revisions(1000));
}

/// The text of a configuration file with every setting that the sample file of etcd 3.7.3 has. Its
/// two `transport-security` blocks also have the settings that etcd allows there but that the
/// sample omits.
fn sample_file() -> String {
    let settings = |value: &str, names: &str| {
        names
            .split(' ')
            .map(|name| format!("{name}: {value}\n"))
            .collect::<String>()
    };
    let block = |name: &str| {
        let unset = "cert-file: key-file: client-cert-file: client-key-file: trusted-ca-file: allowed-hostname:";
        let unset = unset.replace(' ', "\n  ");
        let off =
            "client-cert-auth: false\n  auto-tls: false\n  skip-client-san-verification: false";
        format!("{name}:\n  {unset}\n  {off}\n  allowed-cn: []\n")
    };
    [
        settings("", "data-dir wal-dir cors discovery discovery-proxy discovery-srv initial-cluster"),
        settings(
            "1000",
            "snapshot-count heartbeat-interval election-timeout quota-backend-bytes max-snapshots max-wals",
        ),
        settings(
            "0",
            "proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout proxy-read-timeout",
        ),
        settings("http://localhost:2380", "listen-peer-urls initial-advertise-peer-urls"),
        settings("http://localhost:2379", "listen-client-urls advertise-client-urls"),
        settings("'new'", "name discovery-fallback proxy initial-cluster-token initial-cluster-state"),
        settings("false", "strict-reconfig-check enable-pprof force-new-cluster"),
        block("client-transport-security"),
        block("peer-transport-security"),
        settings("\"1\"", "self-signed-cert-validity auto-compaction-retention"),
        "log-level: debug\nlogger: zap\nlog-outputs: [stderr]\nauto-compaction-mode: periodic\n".into(),
        "cipher-suites: [\n  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\n  TLS_AES_128_GCM_SHA256\n]\n".into(),
        settings("'TLS1.2'", "tls-min-version tls-max-version"),
    ]
    .concat()
}

#[test]
fn srv_5_etcds_sample_file_is_accepted_with_a_journal_beside_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), sample_file()).unwrap();
    let path = format!("--config-file={}", file.path().display());
    assert!(matches!(
        load(&[&path, "--ephemeral"]).unwrap().source,
        JournalSource::Ephemeral
    ));
    let config = load(&[&path, "--journal-endpoints=h:1"]).unwrap();
    assert!(
        matches!(&config.source, JournalSource::Cluster(journal) if journal.endpoints == ["h:1"])
    );
    assert_eq!(
        config.compaction,
        AutoCompaction::Periodic(Duration::from_secs(3600))
    );
    assert_eq!(config.peers.listen.len(), 1);

    let text = sample_file()
        .replace("allowed-cn: []", "allowed-cn: [a]")
        .replace("trusted-ca-file:", "trusted-ca-file: c");
    std::fs::write(
        file.path(),
        text.replace("allowed-hostname:", "allowed-hostname: h"),
    )
    .unwrap();
    let text = problems(&[&path, "--ephemeral"]);
    assert!(
        ["client", "peer"]
            .iter()
            .all(|whose| text.contains(&format!("{whose}-cert-allowed-cn: cannot be"))),
        "{text}"
    );
}

#[test]
fn numbers_in_a_file_are_nanoseconds() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "ephemeral: true\nexperimental-watch-progress-notify-interval: 7000000000\n\
        warning-unary-request-duration: 1000000\ngrpc-keepalive-min-time: -1\ngrpc-keepalive-interval: 2000000000\n\
        grpc-keepalive-timeout: 3000000000\nauto-compaction-retention: 4\n";
    std::fs::write(&file, text).unwrap();
    let config = load(&["--config-file", file.path().to_str().unwrap()]).unwrap();
    let TransportSettings {
        keepalive_min_time,
        keepalive_interval,
        keepalive_timeout,
        ..
    } = config.transport;
    let times = [
        config.progress_interval,
        config.slow,
        keepalive_min_time,
        keepalive_interval,
        keepalive_timeout,
    ];
    assert_eq!(times, [7000, 1, 0, 2000, 3000].map(Duration::from_millis));
    assert_eq!(
        config.compaction,
        AutoCompaction::Periodic(Duration::from_secs(4 * 3600))
    );
}

#[test]
fn a_log_level_may_have_capitals() {
    assert_eq!(
        load(&["--ephemeral", "--log-level=INFO"])
            .unwrap()
            .log
            .level,
        "info"
    );
}

#[test]
fn client_cert_auth_needs_a_ca_only_where_etcd_acts_on_it() {
    let with = |scheme: &str, more: &str| {
        let urls = format!(
            "--listen-client-urls={scheme}://127.0.0.1:1 --advertise-client-urls=http://a:1"
        );
        load(
            &format!("--ephemeral --client-cert-auth {urls} {more}")
                .split_whitespace()
                .collect::<Vec<_>>(),
        )
    };
    for (scheme, more) in [
        ("http", ""),
        ("http", "--cert-file=c --key-file=k"),
        ("https", "--auto-tls"),
    ] {
        assert!(
            with(scheme, more).unwrap().ignored[0].starts_with("client-cert-auth"),
            "{more}"
        );
    }
    assert!(
        with("https", "--cert-file=c --key-file=k")
            .unwrap_err()
            .to_string()
            .contains("trusted-ca-file")
    );
}

#[test]
fn the_gate_set_member_local_addr_chooses_etcds_address() {
    let local_address = |gates: &str| {
        let urls = "--initial-advertise-peer-urls=http://a:1,http://127.0.0.1:1,http://[fd00::1]:1,http://10.0.0.1:1";
        load(&["--ephemeral", urls, "--feature-gates", gates])
            .unwrap()
            .peers
            .local_address
    };
    for gates in ["SetMemberLocalAddr=true", "AllAlpha=true"] {
        assert_eq!(local_address(gates), "fd00::1".parse().ok(), "{gates}");
    }
    for gates in [
        "InitialCorruptCheck=true",
        "SetMemberLocalAddr=false,AllAlpha=true",
    ] {
        assert_eq!(local_address(gates), None, "{gates}");
    }
}

/// A member runs `etcd.stock` from the directory of its own program.
#[test]
fn the_working_directory_never_supplies_the_program() {
    let name = Path::new("Cargo.toml");
    let here = std::env::current_dir().unwrap();
    assert_eq!(program_in(here.as_os_str(), name).unwrap(), here.join(name));
    for path in ["", ".", "/nonexistent:"] {
        let found = program_in(path.as_ref(), name).unwrap();
        assert_eq!(found, std::env::current_exe().unwrap(), "{path}");
    }
}
