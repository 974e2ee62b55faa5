//! What the command lines of all programs share: the version, shell completions, and examples in
//! the help.

use std::io::Write;
use std::sync::LazyLock;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;
use proto::tool::{JOURNAL_TOOL, TOOL};

/// This release. `make dist` sets the variable to the version and the commit. Other
/// builds leave it unset, because a value that changes with each commit would recompile every crate
/// above this one.
pub const RELEASE: &str = match option_env!("BUILD_RELEASE") {
    Some(release) => release,
    None => concat!(env!("CARGO_PKG_VERSION"), "+dev"),
};

/// Prints the help or the usage error, and returns the exit code. clap's own way would end the
/// process by the C library's `exit`, which a program with RocksDB avoids.
pub fn print_usage(error: &clap::Error) -> u8 {
    // An error means that the reader has left.
    let _ = error.print();
    u8::try_from(error.exit_code()).unwrap_or(u8::MAX)
}

/// What `--version` prints after the program's name.
pub fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| format!("(kube-journal) {RELEASE}"));
    &VERSION
}

/// The name of the subcommand that prints shell completions.
pub const COMPLETIONS: &str = "completions";

/// The subcommand [`COMPLETIONS`] of a program.
pub fn completions(program: &str) -> Command {
    Command::new(COMPLETIONS)
        .about("Print shell completions")
        .after_help(format!(
            "Example:\n  {program} completions bash > /etc/bash_completion.d/{program}"
        ))
        .arg(
            Arg::new("shell")
                .value_name("SHELL")
                .required(true)
                .value_parser(value_parser!(Shell)),
        )
}

/// Prints the completions of `program` if the command line asks for them. Returns whether it does.
pub fn print_completions(program: impl FnOnce() -> Command, matches: &ArgMatches) -> bool {
    let shell = matches
        .subcommand_matches(COMPLETIONS)
        .and_then(|matches| matches.get_one::<Shell>("shell"));
    let Some(&shell) = shell else { return false };
    let mut program = program();
    let mut script = Vec::new();
    let name = program.get_name().to_owned();
    clap_complete::generate(shell, &mut program, name, &mut script);
    // Ignore errors, because a reader such as `head` may close the pipe early.
    let _ = std::io::stdout().write_all(&script);
    true
}

/// Makes the examples and notes in the help of all commands call the tools by their installed names.
pub fn with_installed_names(command: Command) -> Command {
    let command = command.mut_subcommands(with_installed_names);
    let Some(mut help) = command.get_after_help().map(ToString::to_string) else {
        return command;
    };
    for tool in [TOOL, JOURNAL_TOOL] {
        // A call begins an example, follows a pipe, or is quoted.
        for before in ["\n  ", "| ", "`"] {
            let call = format!("{before}{} ", tool.program);
            help = help.replace(&call, &format!("{before}{tool} "));
        }
    }
    command.after_help(help)
}

/// For tests: the faults in the help of a program. Every command must have a description and an
/// example of itself, and every example must parse. An example is an indented line of the help that
/// calls the program.
pub fn help_faults(program: &Command) -> Vec<String> {
    let mut faults = Vec::new();
    let mut commands = vec![(Vec::new(), program)];
    while let Some((path, command)) = commands.pop() {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default()
            .replace("\\\n", "");
        let calls = help
            .lines()
            .filter(|line| line.starts_with("  "))
            .flat_map(calls);
        let mut has_example = false;
        for call in calls.filter(|call| call.first().is_some_and(|name| name == program.get_name()))
        {
            match program.clone().try_get_matches_from(&call) {
                Ok(matches) => {
                    has_example |= path
                        .iter()
                        .copied()
                        .try_fold(&matches, ArgMatches::subcommand_matches)
                        .is_some();
                }
                Err(error) => faults.push(format!("`{}` does not parse: {error}", call.join(" "))),
            }
        }
        if !has_example || command.get_about().is_none() {
            faults.push(format!(
                "`{}` lacks a description or an example",
                command.get_name()
            ));
        }
        let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
        commands.extend(visible.map(|sub| ([&path[..], &[sub.get_name()]].concat(), sub)));
    }
    faults
}

/// Splits a line of shell into its calls, and each call into its words. Knows single quotes, pipes,
/// redirections and comments.
fn calls(line: &str) -> Vec<Vec<String>> {
    let mut calls = Vec::new();
    let mut call = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    for c in line.chars().chain(['#']) {
        match c {
            '\'' => is_quoted = !is_quoted,
            ' ' | '|' | '<' | '>' | '#' if !is_quoted => {
                call.extend(Some(std::mem::take(&mut word)).filter(|word| !word.is_empty()));
                if c != ' ' {
                    calls.push(std::mem::take(&mut call));
                }
                if c == '#' {
                    break;
                }
            }
            _ => word.push(c),
        }
    }
    calls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_invalid_example_is_a_fault() {
        let faults = |help: &'static str| {
            let say = Command::new("say")
                .about("Says")
                .arg(Arg::new("text"))
                .after_help(help);
            help_faults(
                &Command::new("tool")
                    .about("A tool")
                    .after_help("  tool")
                    .subcommand(say),
            )
        };
        assert_eq!(
            faults("  yes | tool say \\\n  'a # b' > file  # tool shout"),
            [""; 0]
        );
        assert_eq!(
            faults("  tool"),
            ["`say` lacks a description or an example"]
        );
        assert!(
            faults("  tool say a\n  tool say a b")[0].starts_with("`tool say a b` does not parse")
        );
    }
}
