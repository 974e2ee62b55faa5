//! Asks for confirmation before an irreversible change.

use std::io::{IsTerminal, Write};

use anyhow::bail;

use crate::tool::exit::Usage;

/// Prints what is about to happen, and succeeds only if the user types `name`. Without a terminal,
/// returns an error that asks for `--yes`.
pub fn confirm(what: &str, name: &str, to_do: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Usage(format!("use --yes to {to_do} without confirmation")).into());
    }
    eprint!("{what} Type `{name}` to continue: ");
    std::io::stderr().flush()?;
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    if typed.trim() != name {
        bail!("nothing was changed");
    }
    Ok(())
}
