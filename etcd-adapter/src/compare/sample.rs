//! Reads the values that a comparison needs from the `/metrics` page of an adapter or a node.

/// One process at one moment. Times are in seconds, and counts are since the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessSample {
    pub is_node: bool,
    /// When the process started, in Unix time.
    pub started: f64,
    pub cpu: f64,
    /// Resident bytes, without those that an adapter holds for its clients, because the clients
    /// differ.
    pub memory: f64,
    /// The applied position. For a node, the sum over its journals.
    pub position: f64,
    /// The time for the work that all processes do alike: an adapter's apply, or a node's syncs.
    pub work_time: f64,
    /// The entries or syncs that took this time.
    pub work_count: f64,
    /// Commands or syncs. An idle adapter applies entries too, but they hold only status reports.
    pub load: f64,
    /// Calls that failed on the server's side.
    pub failed_calls: f64,
    /// The reads and the writes of clients, with any code. They are kept apart, because reads may
    /// be far more frequent.
    pub calls: [CallCounts; 2],
    /// Comparisons in which states differed, and stores that were rebuilt for that reason.
    pub disagreements: f64,
    pub disagrees: bool,
    /// How long the probe took. `None` if the process is not ready.
    pub probe: Option<f64>,
    /// A request of this command to the client port has failed. Only the canary gets such requests.
    pub refuses: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CallCounts {
    pub all: f64,
    pub successful: f64,
}

impl CallCounts {
    fn read(page: &str, methods: &[&str]) -> CallCounts {
        let mut calls = CallCounts::default();
        let is_counted = |labels: &str| {
            methods
                .iter()
                .any(|method| labels.contains(&format!("method=\"{method}\"")))
        };
        let series = page.lines().filter_map(|line| {
            line.strip_prefix("grpc_server_handled_total{")?
                .rsplit_once(' ')
        });
        for (labels, count) in series.filter(|(labels, _)| is_counted(labels)) {
            let count = count.parse::<u64>().unwrap_or(0) as f64;
            calls.all += count;
            calls.successful += if labels.contains("grpc_code=\"OK\"") {
                count
            } else {
                0.0
            };
        }
        calls
    }

    pub fn since(self, earlier: CallCounts) -> CallCounts {
        CallCounts {
            all: self.all - earlier.all,
            successful: self.successful - earlier.successful,
        }
    }

    /// The share of successful calls, which is 1 if there were no calls.
    pub fn share(self) -> f64 {
        if self.all > 0.0 {
            self.successful / self.all
        } else {
            1.0
        }
    }
}

impl ProcessSample {
    /// `None` for the page of another program. A metric that the page lacks, as during a start,
    /// counts as 0.
    pub fn read(page: &str) -> Option<ProcessSample> {
        let sum = |name: &str| -> f64 {
            let series = page.lines().filter_map(|line| line.strip_prefix(name));
            let values = series.filter(|rest| rest.starts_with([' ', '{']));
            values
                .filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok())
                .filter(|it| it.is_finite())
                .sum()
        };
        let process = ProcessSample {
            started: sum("process_start_time_seconds"),
            cpu: sum("process_cpu_seconds_total"),
            memory: sum("process_resident_memory_bytes")
                - sum("adapter_memory_bytes")
                - sum("adapter_other_processes_bytes"),
            ..ProcessSample::default()
        };
        if sum("journal_build_info") > 0.0 {
            return Some(ProcessSample {
                is_node: true,
                position: sum("journal_applied_position"),
                work_time: sum("journal_sync_seconds_sum"),
                work_count: sum("journal_sync_seconds_count"),
                load: sum("journal_sync_seconds_count"),
                failed_calls: sum("journal_request_panics_total"),
                ..process
            });
        }
        (sum("adapter_build_info") > 0.0).then(|| ProcessSample {
            position: sum("adapter_applied_position"),
            work_time: sum("etcd_server_apply_duration_seconds_sum"),
            work_count: sum("adapter_entries_applied_total"),
            load: sum("adapter_commands_applied_total"),
            failed_calls: sum("adapter_kv_calls_failed_total"),
            calls: [
                CallCounts::read(page, &["Range"]),
                CallCounts::read(page, &["Put", "Txn", "DeleteRange"]),
            ],
            disagreements: sum("adapter_hash_disagreements_total") + sum("adapter_replays_total"),
            disagrees: sum("adapter_disagrees") > 0.0,
            ..process
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_summed_by_their_exact_name() {
        let lines = [
            "# HELP process_resident_memory_bytes 7",
            "adapter_build_info{version=\"1\"} 1",
            "process_resident_memory_bytes 100",
            "adapter_memory_bytes{part=\"a b\"} 10",
            "adapter_memory_bytes{part=\"c\"} 20",
            "adapter_memory_bytes_max{part=\"c\"} 1000",
            "adapter_applied_position NaN",
            r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_type="unary"} 3"#,
            r#"grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Txn",grpc_type="unary"} 4"#,
            r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch",grpc_type="bidi_stream"} 5"#,
        ];
        let calls = [
            CallCounts::default(),
            CallCounts {
                all: 7.0,
                successful: 3.0,
            },
        ];
        assert_eq!(
            ProcessSample::read(&lines.join("\n")),
            Some(ProcessSample {
                memory: 70.0,
                calls,
                ..ProcessSample::default()
            })
        );
        assert_eq!(ProcessSample::read(&lines[2..].join("\n")), None);
    }

    /// A renamed metric would read as 0 for every process, and so let any canary pass.
    #[test]
    fn every_metric_that_is_read_exists() {
        let register = include_str!("../../../docs/reference/metrics.md");
        // The formatter may put the first argument on a line of its own.
        let source: String = include_str!("sample.rs").split_whitespace().collect();
        let calls = source.split(concat!("sum", "(\"")).skip(1);
        for name in calls.filter_map(|call| call.split('"').next()) {
            let name = name.trim_end_matches("_sum").trim_end_matches("_count");
            assert!(
                ['`', '{']
                    .iter()
                    .any(|end| register.contains(&format!("`{name}{end}"))),
                "{name}"
            );
        }
    }
}
