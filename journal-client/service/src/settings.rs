//! A server's settings: a table of flags, and the values that were given for them.
//!
//! Each server decides which of flag, variable and file wins, because the adapter has to follow
//! etcd there. Values from all sources then go through the same parsers, and all problems are
//! reported together, each with what to change.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use clap::Arg;

/// The place of a value that was not given.
const DEFAULT: &str = "the default";

/// One row of a server's table of settings.
pub struct FlagDefinition {
    pub heading: &'static str,
    pub name: &'static str,
    /// The placeholder for the value in the help text; empty for booleans.
    value: &'static str,
    /// Empty if the flag has no default.
    pub default: &'static str,
    help: &'static str,
}

pub const fn flag(
    heading: &'static str,
    name: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> FlagDefinition {
    FlagDefinition {
        heading,
        name,
        value,
        default,
        help,
    }
}

impl FlagDefinition {
    /// The flag for clap. Its help names `variable`, if there is one.
    pub fn arg(&self, variable: Option<String>) -> Arg {
        let mut help = self.help.to_owned();
        help.extend(variable.map(|variable| format!(" [env: {variable}]")));
        if !self.default.is_empty() {
            help.push_str(&format!(" [default: {}]", self.default));
        }
        let arg = Arg::new(self.name)
            .long(self.name)
            .help(help)
            .help_heading(self.heading);
        match self.value {
            "" => switch(arg).value_name("BOOL"),
            value => arg.value_name(value),
        }
    }
}

/// Makes a flag a boolean that may be given without a value: `--join` or `--join=false`.
pub fn switch(arg: Arg) -> Arg {
    arg.num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
}

/// The variable of a flag: `JOURNAL_DATA_DIR` for `JOURNAL_` and `data-dir`.
pub fn variable(prefix: &str, name: &str) -> String {
    format!("{prefix}{}", name.to_uppercase().replace('-', "_"))
}

/// The environment variables of this process.
pub fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| {
            Some((
                name.into_string().ok()?,
                value.to_string_lossy().into_owned(),
            ))
        })
        .collect()
}

/// The values that were given, by flag, variable or file, and the problems that were found in them
/// so far.
#[derive(Default)]
pub struct GivenValues {
    /// For each flag name: the value's text, and where the value came from, for error messages.
    values: BTreeMap<&'static str, (String, String)>,
    /// Names of flags and variables that have no effect.
    pub ignored: Vec<String>,
    pub problems: Vec<String>,
}

impl GivenValues {
    /// Stores the value unless the flag already has one. So read the sources from the highest
    /// precedence to the lowest.
    pub fn set(&mut self, flag: &FlagDefinition, text: String, place: String) {
        self.values.entry(flag.name).or_insert((text, place));
    }

    /// Replaces the text of a flag that has a value. The value still counts as coming from its place.
    pub fn replace(&mut self, name: &str, text: String) {
        if let Some((old, _)) = self.values.get_mut(name) {
            *old = text;
        }
    }

    /// Gives each flag that has no value its default.
    pub fn set_defaults(&mut self, flags: &[FlagDefinition]) {
        for flag in flags.iter().filter(|flag| !flag.default.is_empty()) {
            self.set(flag, flag.default.into(), DEFAULT.into());
        }
    }

    /// Where the value of this flag came from.
    pub fn place(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(_, place)| place.as_str())
    }

    /// Whether this setting was given explicitly, rather than taken from the default.
    pub fn is_given(&self, name: &str) -> bool {
        self.place(name).is_some_and(|place| place != DEFAULT)
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.values
            .get(name)
            .map(|(text, _)| text.trim())
            .filter(|text| !text.is_empty())
    }

    /// The value as a path. An empty value is a path too, so that it fails later instead of turning
    /// a setting off.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.values.get(name).map(|(text, _)| text.trim().into())
    }

    /// Parses one value. Returns `None` if the flag has no value, or if the value is invalid. An
    /// invalid value is also recorded as a problem.
    pub fn get<T>(&mut self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let (text, place) = self.values.get(name)?;
        parse(text.trim())
            .map_err(|advice| {
                self.problems
                    .push(format!("{name}: `{text}` ({place}): {advice}"))
            })
            .ok()
    }

    /// Parses the values of a comma-separated list. Invalid values are recorded as problems.
    pub fn list<T>(&mut self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Vec<T> {
        let Some((text, place)) = self.values.get(name) else {
            return Vec::new();
        };
        let mut values = Vec::new();
        for text in text
            .split(',')
            .map(str::trim)
            .filter(|text| !text.is_empty())
        {
            match parse(text) {
                Ok(value) => values.push(value),
                Err(advice) => self
                    .problems
                    .push(format!("{name}: `{text}` ({place}): {advice}")),
            }
        }
        values
    }

    /// Returns `config`, unless a problem was found.
    pub fn finish<T>(self, config: T) -> Result<T, ConfigLoadError> {
        if self.problems.is_empty() {
            Ok(config)
        } else {
            Err(ConfigLoadError::Invalid(self.problems))
        }
    }
}

/// Why no configuration could be loaded.
#[derive(Debug)]
pub enum ConfigLoadError {
    /// The command line asked for help or the version, or cannot be read at all.
    Usage(clap::Error),
    /// All problems that were found, each with advice on how to fix it.
    Invalid(Vec<String>),
}

impl fmt::Display for ConfigLoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigLoadError::Usage(usage) => usage.fmt(f),
            ConfigLoadError::Invalid(problems) => {
                write!(f, "the configuration has {} problem(s)", problems.len())?;
                problems
                    .iter()
                    .try_for_each(|problem| write!(f, "\n  - {problem}"))
            }
        }
    }
}

impl std::error::Error for ConfigLoadError {}
