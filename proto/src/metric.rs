//! Declarations of metrics. Each metric of this project is declared once, with
//! [`declare_metrics!`]. The `# HELP` and `# TYPE` lines of every `/metrics` page, and
//! docs/reference/metrics.md, are made from these declarations.
//!
//! This module is not in `journal-service`, which writes the pages, because the client library and
//! the log declare metrics too, and must not depend on what only servers need.
//!
//! [`declare_metrics!`]: crate::declare_metrics

use std::marker::PhantomData;

use metrics::Label;
pub use metrics::{Counter, Gauge, Histogram};

/// Declares metrics: for each one a [`MetricFamily`] with the metric's name, and a list of all of
/// them.
///
/// ```text
/// declare_metrics! {
///     LIST:
///     Counter requests_total(method, outcome) "Requests that were answered";
///     Gauge open_connections "Connections that are open";
/// }
/// ```
#[macro_export]
macro_rules! declare_metrics {
    ($(#[$doc:meta])* $list:ident: $($kind:ident $name:ident $(($($label:ident),+))? $help:literal;)+) => {
        $(
            #[doc = $help]
            #[allow(non_upper_case_globals, reason = "a search for the metric's name must find its uses")]
            pub const $name: $crate::metric::MetricFamily<
                $crate::metric::$kind,
                { <[&str]>::len(&[$($(stringify!($label)),+)?]) },
            > = $crate::metric::MetricFamily::new($crate::declare_metrics!(@ $kind $name $($($label)+)? $help));
        )+
        // The list does not refer to the constants above, so that the compiler reports a metric
        // that is never used.
        $(#[$doc])*
        pub const $list: &[$crate::metric::MetricDeclaration] =
            &[$($crate::declare_metrics!(@ $kind $name $($($label)+)? $help)),+];
    };
    (@ $kind:ident $name:ident $($label:ident)* $help:literal) => {
        $crate::metric::MetricDeclaration {
            name: stringify!($name),
            kind: $crate::metric::Kind::$kind,
            labels: &[$(stringify!($label)),*],
            help: $help,
        }
    };
}

/// The declaration of a metric.
#[derive(Debug, Clone, Copy)]
pub struct MetricDeclaration {
    pub name: &'static str,
    pub kind: Kind,
    pub labels: &'static [&'static str],
    /// One short line.
    pub help: &'static str,
}

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// The word in a `# TYPE` line.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// Gives the help texts to the installed recorder of the `metrics` facade, if there is one.
pub fn describe(list: &[MetricDeclaration]) {
    for &MetricDeclaration {
        name, kind, help, ..
    } in list
    {
        match kind {
            Kind::Counter => metrics::describe_counter!(name, help),
            Kind::Gauge => metrics::describe_gauge!(name, help),
            Kind::Histogram => metrics::describe_histogram!(name, help),
        }
    }
}

/// A metric of kind `K` with `N` labels, so that the compiler checks both wherever the metric is
/// used.
///
/// The method `series` takes the values of the labels, and returns that series of the installed
/// recorder.
pub struct MetricFamily<K, const N: usize> {
    pub metric: MetricDeclaration,
    kind: PhantomData<K>,
}

impl<K, const N: usize> MetricFamily<K, N> {
    #[doc(hidden)]
    pub const fn new(metric: MetricDeclaration) -> Self {
        MetricFamily {
            metric,
            kind: PhantomData,
        }
    }

    fn labels(&self, values: [&str; N]) -> Vec<Label> {
        self.metric
            .labels
            .iter()
            .zip(values)
            .map(|(label, value)| Label::new(*label, value.to_owned()))
            .collect()
    }
}

impl<const N: usize> MetricFamily<Counter, N> {
    pub fn series(&self, labels: [&str; N]) -> Counter {
        metrics::counter!(self.metric.name, self.labels(labels))
    }
}

impl<const N: usize> MetricFamily<Gauge, N> {
    pub fn series(&self, labels: [&str; N]) -> Gauge {
        metrics::gauge!(self.metric.name, self.labels(labels))
    }
}

impl<const N: usize> MetricFamily<Histogram, N> {
    pub fn series(&self, labels: [&str; N]) -> Histogram {
        metrics::histogram!(self.metric.name, self.labels(labels))
    }
}
