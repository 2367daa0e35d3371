//! The terminal while `top` has it: it draws there and reads the keys.

use super::picture;
use super::state::{TopKey, TopState};
use crate::console::wants_colours;
use crate::outcome::CtlError;
use ratatui::DefaultTerminal;
use ratatui::buffer::Buffer;
use ratatui::crossterm::cursor::Show;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::crossterm::execute;
use ratatui::style::Color;
use std::io::stdout;
use tokio::sync::mpsc;

/// Guard of the terminal, which is as before once this is dropped.
pub struct Screen(DefaultTerminal);

impl Screen {
    /// Takes the terminal.
    ///
    /// # Errors
    /// It cannot be switched to single keys and a screen of its own.
    pub fn open() -> Result<Self, CtlError> {
        ratatui::try_init().map(Self).map_err(|why| {
            // The first of several steps may have succeeded.
            let _ = ratatui::try_restore();
            CtlError::refused(format!("the terminal cannot be used: {why}"))
        })
    }

    /// Draws the state. Only cells that differ from the last picture are sent to the terminal.
    ///
    /// # Errors
    /// The terminal takes no output.
    pub fn draw(&mut self, state: &TopState) -> Result<(), CtlError> {
        let result = self.0.draw(|frame| {
            picture::draw(frame, state);
            if !wants_colours() {
                remove_colours(frame.buffer_mut());
            }
        });
        let failed = |why| CtlError::refused(format!("the terminal cannot be drawn on: {why}"));
        result.map(drop).map_err(failed)
    }
}

/// Leaves the text, bold or reversed as it is. With `NO_COLOR` the terminal's library writes a colour as a sequence that
/// ends both, and the chosen member would not be seen.
fn remove_colours(buffer: &mut Buffer) {
    for cell in &mut buffer.content {
        (cell.fg, cell.bg) = (Color::Reset, Color::Reset);
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The panic hook of ratatui has restored it before the message was printed.
        if std::thread::panicking() {
            return;
        }
        if ratatui::try_restore().is_err() || execute!(stdout(), Show).is_err() {
            // The terminal is gone, as after a lost ssh connection, and a message to it would panic.
            std::process::exit(1);
        }
    }
}

impl TopKey {
    fn of(key: &KeyEvent) -> Self {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return if key.code == KeyCode::Char('c') { Self::Quit } else { Self::Other };
        }
        match key.code {
            KeyCode::Up | KeyCode::Char('k') => Self::Up,
            KeyCode::Down | KeyCode::Char('j') => Self::Down,
            KeyCode::Char('s') => Self::Switchover,
            KeyCode::Char('r') => Self::Restart,
            KeyCode::Char('p') => Self::Pause,
            KeyCode::Char('y' | 'Y') => Self::Yes,
            KeyCode::Char('n' | 'N') | KeyCode::Esc => Self::No,
            KeyCode::Char('q') => Self::Quit,
            _ => Self::Other,
        }
    }
}

/// Reads keys on a thread of its own, because reading blocks. The thread ends with the process.
pub fn spawn_key_reader() -> mpsc::Receiver<TopKey> {
    let (sender, keys) = mpsc::channel(16);
    tokio::task::spawn_blocking(move || while sender.blocking_send(read_key()).is_ok() {});
    keys
}

fn read_key() -> TopKey {
    match event::read() {
        Ok(Event::Key(key)) if key.kind != KeyEventKind::Release => TopKey::of(&key),
        Ok(_) => TopKey::Other,
        Err(_) => TopKey::Quit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::style::Stylize;

    #[test]
    fn without_colours_the_chosen_line_is_seen() {
        let mut buffer = Buffer::with_lines(["a".red().on_blue().reversed()]);
        remove_colours(&mut buffer);
        assert_eq!(buffer, Buffer::with_lines(["a".reversed()]));
    }

    #[test]
    fn keys_have_one_meaning() {
        let plain = |code| TopKey::of(&KeyEvent::new(code, KeyModifiers::NONE));
        assert_eq!(plain(KeyCode::Char('q')), TopKey::Quit);
        assert_eq!(plain(KeyCode::Char('s')), TopKey::Switchover);
        assert_eq!(plain(KeyCode::Esc), TopKey::No);
        assert_eq!(plain(KeyCode::Enter), TopKey::Other);
        let control = |key| TopKey::of(&KeyEvent::new(KeyCode::Char(key), KeyModifiers::CONTROL));
        assert_eq!(control('c'), TopKey::Quit);
        assert_eq!(control('s'), TopKey::Other);
    }
}
