//! Log lines as JSON with etcd's field names (`level`, `ts`, `caller`, `msg`), so that tools that
//! parse etcd's log can parse the logs of all servers, too.

use std::fmt::{self, Write};

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

pub struct JsonLines;

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        write!(
            writer,
            r#"{{"level":"{}","ts":""#,
            metadata.level().as_str().to_ascii_lowercase()
        )?;
        SystemTime.format_time(&mut writer)?;
        // Keep only the last folder and the file name of the source path, as etcd does.
        let file = metadata.file().unwrap_or_default();
        let file = file
            .rmatch_indices('/')
            .nth(1)
            .map_or(file, |(slash, _)| &file[slash + 1..]);
        let caller = format!("{file}:{}", metadata.line().unwrap_or_default());
        let [caller, message] = [caller, fields.message].map(serde_json::Value::from);
        writeln!(
            writer,
            r#"","caller":{caller},"msg":{message}{}}}"#,
            fields.others
        )
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    /// The other fields as JSON, each preceded by a comma.
    others: String,
}

impl Fields {
    fn add(&mut self, field: &Field, value: impl Into<serde_json::Value>) {
        let name = serde_json::Value::from(field.name());
        let value = value.into();
        // Writing to a string does not fail.
        let _ = write!(self.others, ",{name}:{value}");
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            _ => self.add(field, format!("{value:?}")),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            _ => self.add(field, value),
        }
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Written(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Written {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn srv_4_a_line_has_etcds_fields_and_those_of_the_event() {
        let written = Written::default();
        let writer = written.clone();
        let subscriber = tracing_subscriber::fmt()
            .event_format(JsonLines)
            .with_writer(move || writer.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(took = ?std::time::Duration::from_secs(2), keys = 7, name = "a \"b\"", "a request took too long");
        });
        let line = String::from_utf8(written.0.lock().unwrap().clone()).unwrap();
        assert!(
            line.starts_with(r#"{"level":"warn","ts":"20"#) && line.ends_with("}\n"),
            "{line}"
        );
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(
            (&line["msg"], &line["took"], &line["keys"]),
            (&"a request took too long".into(), &"2s".into(), &7.into())
        );
        assert_eq!(line["name"], r#"a "b""#);
        assert!(
            line["caller"]
                .as_str()
                .unwrap()
                .starts_with("src/log_format.rs:"),
            "{line}"
        );
    }
}
