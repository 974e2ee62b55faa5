//! The terminal: single keys, its size, and full-screen drawing.

use std::io::{self, IsTerminal, Write};

use tokio::io::AsyncReadExt;

/// A full-screen display on the terminal. Dropping it restores the previous content.
pub struct Screen {
    before: Option<libc::termios>,
}

impl Screen {
    /// Takes over the terminal. Fails if standard output is not a terminal that supports drawing.
    pub fn open() -> io::Result<Screen> {
        let dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb" || term.is_empty());
        if !io::stdout().is_terminal() || dumb {
            return Err(io::Error::other("the terminal does not support drawing"));
        }
        let before = if io::stdin().is_terminal() { Some(sys::keys_without_enter()?) } else { None };
        // Switches to the alternate screen and hides the cursor.
        print!("\x1b[?1049h\x1b[?25l");
        io::stdout().flush()?;
        Ok(Screen { before })
    }

    /// The size in columns and lines.
    pub fn size(&self) -> (usize, usize) {
        sys::size().unwrap_or((80, 24))
    }

    /// Draws lines from the top, each cut to the width, and clears the rest.
    pub fn draw(&self, lines: &[String]) -> io::Result<()> {
        let (columns, rows) = self.size();
        let mut picture = String::from("\x1b[H");
        for line in lines.iter().take(rows) {
            picture.extend(line.chars().take(columns));
            picture.push_str("\x1b[K\r\n");
        }
        // No line end after the last line, because the terminal would scroll.
        picture.truncate(picture.len() - 2);
        picture.push_str("\x1b[J");
        let mut out = io::stdout().lock();
        out.write_all(picture.as_bytes())?;
        out.flush()
    }

    /// Waits for the next key. Without a keyboard it never returns.
    pub async fn key(&self) -> u8 {
        if self.before.is_some()
            && let Ok(key) = tokio::io::stdin().read_u8().await
        {
            return key;
        }
        std::future::pending().await
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        print!("\x1b[?25h\x1b[?1049l");
        let _ = io::stdout().flush();
        if let Some(before) = &self.before {
            sys::restore(before);
        }
    }
}

/// Draws the last `width` values as a bar chart, one character per value, with the newest on the right. A bar has one
/// of eight heights, and the highest value shown gets the full height.
pub fn sparkline(values: &[f64], width: usize) -> String {
    const STEPS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let newest = &values[values.len().saturating_sub(width)..];
    let highest = newest.iter().copied().fold(0.0, f64::max);
    let blank = " ".repeat(width - newest.len());
    let bars = newest.iter().map(|value| {
        let height = if highest > 0.0 { value / highest * 7.0 } else { 0.0 };
        STEPS[(height.round() as usize).min(7)]
    });
    blank.chars().chain(bars).collect()
}

/// System calls that the standard library does not offer.
#[allow(unsafe_code)]
mod sys {
    use std::io;
    use std::mem::MaybeUninit;

    /// Sets the terminal to deliver each key at once and without echo; Ctrl-C still interrupts. Returns the previous
    /// settings.
    pub fn keys_without_enter() -> io::Result<libc::termios> {
        let mut before = MaybeUninit::<libc::termios>::uninit();
        // SAFETY: the structure is read only if tcgetattr succeeded, and then tcgetattr has filled it.
        let before = unsafe {
            if libc::tcgetattr(libc::STDIN_FILENO, before.as_mut_ptr()) != 0 {
                return Err(io::Error::last_os_error());
            }
            before.assume_init()
        };
        let mut raw = before;
        raw.c_lflag &= !(libc::ICANON | libc::ECHO);
        raw.c_cc[libc::VMIN] = 1;
        raw.c_cc[libc::VTIME] = 0;
        restore(&raw);
        Ok(before)
    }

    pub fn restore(to: &libc::termios) {
        // SAFETY: tcsetattr reads a structure that we own.
        unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, to) };
    }

    pub fn size() -> Option<(usize, usize)> {
        let mut size = MaybeUninit::<libc::winsize>::zeroed();
        // SAFETY: the ioctl writes a winsize. That structure holds only integers, and was zeroed above.
        let size = unsafe {
            if libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, size.as_mut_ptr()) != 0 {
                return None;
            }
            size.assume_init()
        };
        (size.ws_col > 0 && size.ws_row > 0).then_some((size.ws_col.into(), size.ws_row.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparklines_scale_to_the_highest_and_end_with_the_newest() {
        assert_eq!(sparkline(&[0.0, 3.5, 7.0], 5), "  ▁▅█");
        assert_eq!(sparkline(&[9.0, 1.0, 1.0], 2), "██");
        assert_eq!(sparkline(&[0.0, 0.0], 2), "▁▁");
        assert_eq!(sparkline(&[], 3), "   ");
    }
}
