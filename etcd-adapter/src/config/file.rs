//! `--config-file`: etcd's configuration file, with one `name: value` per line.
//!
//! The parser reads the subset of YAML that such files use: scalars (quoted or not), lists (in brackets or with
//! dashes), and one level of nested blocks. Anything else is reported with its line number, never guessed.

use std::collections::BTreeMap;

/// The nested blocks of etcd's file. A setting in a block stands for the flag with the same name plus a prefix:
/// `cert-file` in `peer-transport-security` is `peer-cert-file`. Each tuple has the block's name, the prefix for most
/// settings, and the prefix for `allowed-cn` and `allowed-hostname`.
const BLOCKS: [(&str, &str, &str); 3] = [
    ("client-transport-security", "", "client-cert-"),
    ("peer-transport-security", "peer-", "peer-cert-"),
    ("socket-options", "socket-", ""),
];

/// Reads the text into flags and their values, or reports each problem with its line.
pub fn parse(text: &str) -> Result<BTreeMap<String, String>, Vec<String>> {
    let mut reader = Reader::default();
    for (number, line) in text.lines().enumerate() {
        if let Err(why) = reader.line(line) {
            reader.problems.push(format!("config-file: line {}: {why}", number + 1));
        }
    }
    if reader.list.is_some() {
        reader.problems.push("config-file: the last list has no closing bracket".into());
    }
    if reader.problems.is_empty() { Ok(reader.settings) } else { Err(reader.problems) }
}

#[derive(Default)]
struct Reader {
    settings: BTreeMap<String, String>,
    problems: Vec<String>,
    /// The name of the last unindented setting, if it had no value. Indented settings that follow belong to the block
    /// of this name.
    open: Option<String>,
    /// The flag name of the last setting, indented or not, if it had no value. Lines of the form `- item` that follow
    /// are the items of this setting's list.
    bare: Option<String>,
    /// The text so far of a setting whose list spans several lines, such as `name: [a, b,`. `None` again once the
    /// closing bracket has been read.
    list: Option<String>,
}

impl Reader {
    fn line(&mut self, line: &str) -> Result<(), String> {
        let mut line = without_comment(line).trim_end().to_owned();
        if line.is_empty() || line == "---" {
            return Ok(());
        }
        if line.starts_with('\t') {
            return Err("indent with spaces".into());
        }
        if let Some(begun) = self.list.take() {
            if line.ends_with(':') || line.contains(": ") {
                return Err("the list before it has no closing bracket".into());
            }
            line = format!("{begun} {}", line.trim_start());
        }
        if line.split_once(": ").is_some_and(|(_, value)| value.trim_start().starts_with('[')) && !line.ends_with(']') {
            self.list = Some(line);
            return Ok(());
        }
        let text = line.trim_start();
        if let Some(item) = text.strip_prefix("- ") {
            let Some(name) = self.bare.clone() else { return Err("an item without a list".into()) };
            let item = scalar(item)?;
            let list = self.settings.entry(name).or_default();
            if !list.is_empty() {
                list.push(',');
            }
            list.push_str(&item);
            return Ok(());
        }
        let (name, value) = text.split_once(':').ok_or("write name: value")?;
        if !value.is_empty() && !value.starts_with(' ') {
            return Err("a space is missing after the colon".into());
        }
        let (name, value) = (scalar(name)?, value.trim());
        let full = match (line.starts_with(' '), &self.open) {
            (false, _) => {
                self.open = value.is_empty().then(|| name.clone());
                name
            }
            (true, None) => return Err(format!("`{name}` is indented, but belongs to no block")),
            (true, Some(block)) if block == "feature-gates" => {
                let gate = format!("{name}={}", scalar(value)?);
                let gates = self.settings.entry(block.clone()).or_default();
                if !gates.is_empty() {
                    gates.push(',');
                }
                gates.push_str(&gate);
                return Ok(());
            }
            (true, Some(block)) => match BLOCKS.iter().find(|(known, ..)| known == block) {
                Some((.., prefix)) if name.starts_with("allowed-") => format!("{prefix}{name}"),
                Some((_, prefix, _)) => format!("{prefix}{name}"),
                None => return Err(format!("`{block}` takes no nested settings")),
            },
        };
        self.bare = value.is_empty().then(|| full.clone());
        if value.is_empty() {
            return Ok(());
        }
        let value = match value.strip_prefix('[').and_then(|list| list.strip_suffix(']')) {
            Some(list) => list.split(',').map(scalar).collect::<Result<Vec<_>, _>>()?.join(","),
            None => scalar(value)?,
        };
        match self.settings.insert(full.clone(), value) {
            None => Ok(()),
            Some(_) => Err(format!("`{full}` is set twice")),
        }
    }
}

/// Strips the comment from a line. A comment starts at a `#` that begins a word outside quotes.
fn without_comment(line: &str) -> &str {
    let mut quoted = None;
    let mut before = ' ';
    for (at, c) in line.char_indices() {
        match quoted {
            Some(quote) if c == quote => quoted = None,
            Some(_) => {}
            None if (c == '"' || c == '\'') && !before.is_alphanumeric() => quoted = Some(c),
            None if c == '#' && before == ' ' => return &line[..at],
            None => {}
        }
        before = c;
    }
    line
}

fn scalar(text: &str) -> Result<String, String> {
    let text = text.trim();
    let quoted =
        |quote: char| text.strip_prefix(quote).map(|rest| rest.strip_suffix(quote).ok_or("a quote is missing"));
    match (quoted('"'), quoted('\'')) {
        (Some(inner), _) => {
            let inner = inner?;
            if inner.contains('\\') {
                return Err("escapes are not supported: use single quotes".into());
            }
            Ok(inner.to_owned())
        }
        (_, Some(inner)) => Ok(inner?.replace("''", "'")),
        (None, None) => match text.chars().next() {
            Some('{' | '&' | '*' | '|' | '>' | '!' | '%' | '@' | '`') => {
                Err(format!("`{text}` uses YAML that is not supported here: quote it if it is a value"))
            }
            _ => Ok(if text == "null" || text == "~" { String::new() } else { text.to_owned() }),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Vec<(String, String)> {
        parse(text).unwrap().into_iter().collect()
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn etcds_sample_file_is_parsed_into_the_equivalent_flags() {
        let text = "# This is the configuration file for the etcd server.\n\
            name: 'default'\n\
            data-dir:\n\
            listen-client-urls: http://localhost:2379,http://localhost:4001 # two\n\
            client-transport-security:\n  \
              cert-file: /etc/c.pem\n  \
              client-cert-auth: true\n  \
              allowed-hostname: [c]\n\
            peer-transport-security:\n  \
              cert-file: /etc/p.pem\n  \
              allowed-hostname:\n  - p1\n  - p2\n  \
              allowed-cn:\n\
            socket-options:\n  \
              reuse-port: true\n\
            quota-backend-bytes: 0\n\
            log-outputs: [stderr, \"a#b\"]\n\
            host-whitelist: [ # of whom\n  a, # one\n\n  'b'\n]\n\
            cipher-suites:\n  - A\n  - B\n";
        let expected = [
            pair("cert-file", "/etc/c.pem"),
            pair("cipher-suites", "A,B"),
            pair("client-cert-allowed-hostname", "c"),
            pair("client-cert-auth", "true"),
            pair("host-whitelist", "a,b"),
            pair("listen-client-urls", "http://localhost:2379,http://localhost:4001"),
            pair("log-outputs", "stderr,a#b"),
            pair("name", "default"),
            pair("peer-cert-allowed-hostname", "p1,p2"),
            pair("peer-cert-file", "/etc/p.pem"),
            pair("quota-backend-bytes", "0"),
            pair("socket-reuse-port", "true"),
        ];
        assert_eq!(settings(text), expected);
    }

    #[test]
    fn an_unknown_line_is_an_error_that_names_it() {
        for (text, why) in [
            ("name", "line 1: write name: value"),
            ("a: 1\nname:x", "line 2: a space is missing"),
            ("  name: x", "line 1: `name` is indented"),
            ("name: {a: b}", "line 1: `{a: b}` uses YAML"),
            ("name: 'a", "line 1: a quote is missing"),
            ("name: a\nname: b", "line 2: `name` is set twice"),
            ("other:\n  name: a", "line 2: `other` takes no nested settings"),
            ("- a", "line 1: an item without a list"),
            ("a: [b,\nc: d", "line 2: the list before it has no closing bracket"),
            ("a: [b,\nc", "the last list has no closing bracket"),
        ] {
            let problems = parse(text).unwrap_err();
            assert!(problems[0].contains(why), "{text}: {problems:?}");
        }
    }
}
