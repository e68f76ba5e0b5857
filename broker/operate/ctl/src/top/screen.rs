//! The live view of `leveret top`: it refreshes, and takes keys while a request is in flight.

use std::io::{self, IsTerminal, Stdout, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::Value;
use termion::event::Key;
use termion::input::TermRead;
use termion::raw::{IntoRawMode, RawTerminal};
use termion::{clear, cursor, screen, style};

use super::{Column, ROWS_MAX, Selection, table};
use crate::format::escaped;
use crate::interrupts::{catch_interrupts, is_interrupted};
use crate::protocol::{Failure, Request, exit};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a request is at least this many times its duration, which bounds the node's work.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often the view checks for a reply, a new size and a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const FILTER_BYTES_MAX: usize = 255;
/// A line with wide characters is cut at the edge instead of wrapping.
const NO_WRAP: &str = "\x1b[?7l";
const WRAP: &str = "\x1b[?7h";

/// The terminal's alternate screen. Dropping it restores the terminal.
struct Screen {
    /// Without a keyboard the terminal stays in its mode, so that Ctrl-C sends a signal.
    _raw: Option<RawTerminal<Stdout>>,
    frame: String,
}

impl Screen {
    fn open() -> io::Result<Screen> {
        let raw = io::stdin()
            .is_terminal()
            .then(|| io::stdout().into_raw_mode());
        let opened = Screen {
            _raw: raw.transpose()?,
            frame: String::new(),
        };
        write!(
            io::stdout(),
            "{}{}{NO_WRAP}",
            screen::ToAlternateScreen,
            cursor::Hide
        )?;
        Ok(opened)
    }

    fn draw(&mut self, frame: String) -> io::Result<()> {
        if frame != self.frame {
            self.frame = frame;
            io::stdout().write_all(self.frame.as_bytes())?;
        }
        io::stdout().flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = write!(
            io::stdout(),
            "{WRAP}{}{}",
            cursor::Show,
            screen::ToMainScreen
        );
        let _ = io::stdout().flush();
    }
}

/// The terminal's columns and rows.
fn size() -> (usize, usize) {
    match termion::terminal_size() {
        Ok((width @ 1.., height @ 1..)) => (width.into(), height.into()),
        _ => (80, 24),
    }
}

struct View {
    /// The switches of the command line.
    given: Request,
    selection: Selection,
    filter: String,
    is_typing: bool,
    report: Value,
    /// Why the last request failed.
    failure: Option<String>,
}

impl View {
    /// The request for the rows that fit on the screen.
    fn request(&self) -> Request {
        let free = size()
            .1
            .saturating_sub(table::summary(&self.report).len() + 2);
        let limit = if self.given.flag("limit") {
            self.selection.limit
        } else {
            ROWS_MAX
        };
        let mut request = self.given.clone();
        for (name, value) in [
            ("sort", Some(self.selection.sort.name().to_owned())),
            ("limit", Some(free.clamp(1, limit).to_string())),
            (
                "reverse",
                self.selection.is_reversed.then(|| "true".to_owned()),
            ),
            (
                "filter",
                Some(self.filter.clone()).filter(|text| !text.is_empty()),
            ),
        ] {
            request.options.remove(name);
            request
                .options
                .extend(value.map(|value| (name.to_owned(), value)));
        }
        request
    }

    /// Handles a key, and returns whether it ends the view.
    fn press(&mut self, key: Key) -> bool {
        let (at, count) = (self.selection.sort as usize, Column::ALL.len());
        match key {
            Key::Ctrl('c' | 'd') => return true,
            Key::Esc => (self.filter, self.is_typing) = Default::default(),
            Key::Char('\n') => self.is_typing = false,
            Key::Backspace | Key::Ctrl('h') if self.is_typing => _ = self.filter.pop(),
            Key::Char(typed) if self.is_typing => {
                self.filter
                    .extend((self.filter.len() < FILTER_BYTES_MAX).then_some(typed));
            }
            Key::Char('q') => return true,
            Key::Char('/') => self.is_typing = true,
            Key::Char('r') => self.selection.is_reversed ^= true,
            Key::Right | Key::Char('s' | '>') => {
                self.selection.sort = Column::ALL[(at + 1) % count]
            }
            Key::Left | Key::Char('<') => {
                self.selection.sort = Column::ALL[(at + count - 1) % count]
            }
            _ => {}
        }
        false
    }

    fn footer(&self) -> String {
        let filter = escaped(&self.filter);
        match &self.failure {
            _ if self.is_typing => format!("Filter: {filter}_  (Enter keeps it, Esc clears it)"),
            Some(failure) => format!("Out of date: {failure}"),
            None if filter.is_empty() => "q quit  ←→ sort  r reverse  / filter".to_owned(),
            None => format!("q quit  ←→ sort  r reverse  / filter: {filter}  Esc clear"),
        }
    }

    fn frame(&self) -> String {
        let (width, height) = size();
        let mut lines = table::summary(&self.report);
        let headings = lines.len();
        lines.extend(table::queues(&self.report, Some(&self.selection), width));
        lines.resize(height - 1, String::new());
        lines.push(self.footer());
        let draw = |(row, line): (u16, String)| {
            let (start, erase) = (cursor::Goto(1, row), clear::CurrentLine);
            if usize::from(row) == headings + 1 {
                format!(
                    "{start}{erase}{}{line:width$.width$}{}",
                    style::Invert,
                    style::Reset
                )
            } else {
                format!("{start}{erase}{line:.width$}")
            }
        };
        (1..=u16::MAX).zip(lines).map(draw).collect()
    }
}

/// The pressed keys. The channel closes when the keyboard does.
fn read_keys() -> io::Result<Receiver<Key>> {
    let (sender, keys) = mpsc::sync_channel(0);
    std::thread::Builder::new().spawn(move || {
        while !io::stdin().is_terminal() {
            std::thread::park();
        }
        let mut pressed = io::stdin().keys().map_while(Result::ok);
        let _ = pressed.try_for_each(|key| sender.send(key));
    })?;
    Ok(keys)
}

/// Runs until the user quits.
///
/// # Errors
/// Of the requests, only the first one fails the command, so that the view outlasts a node's restart.
pub(super) fn run(
    given: Request,
    fetch: impl Fn(&Request) -> Result<Value, Failure> + Send + 'static,
) -> Result<(), Failure> {
    let mut view = View {
        selection: Selection::of(&given)?,
        filter: given.option("filter").unwrap_or_default().to_owned(),
        given,
        is_typing: false,
        report: Value::Null,
        failure: None,
    };
    view.report = fetch(&view.request())?;
    catch_interrupts()?;
    follow(view, fetch)
        .map_err(|error| Failure::new(exit::SOFTWARE, format!("cannot use the terminal: {error}")))
}

fn follow(
    mut view: View,
    fetch: impl Fn(&Request) -> Result<Value, Failure> + Send + 'static,
) -> io::Result<()> {
    let ((ask, requests), (answer, replies)) = (mpsc::channel(), mpsc::channel());
    std::thread::Builder::new().spawn(move || {
        let _ = (requests.iter()).try_for_each(|request| answer.send(fetch(&request)));
    })?;
    let (mut screen, keys) = (Screen::open()?, read_keys()?);
    let (mut asked, mut asked_at) = (view.request(), None::<Instant>);
    let mut due_at = Instant::now() + REFRESH_INTERVAL;
    while !is_interrupted() {
        if let Ok(reply) = replies.try_recv() {
            let took = asked_at.take().map(|at| at.elapsed()).unwrap_or_default();
            due_at = Instant::now() + (took * PAUSE_FACTOR).clamp(REFRESH_INTERVAL, PAUSE_MAX);
            match reply {
                Ok(report) => (view.report, view.failure) = (report, None),
                Err(failure) => {
                    // The last line has the cause.
                    let cause = failure.text.trim().lines().next_back();
                    view.failure = cause.map(escaped);
                }
            }
        }
        let request = view.request();
        if asked_at.is_none() && (request != asked || Instant::now() >= due_at) {
            (asked, asked_at) = (request.clone(), Some(Instant::now()));
            ask.send(request).map_err(io::Error::other)?;
        }
        screen.draw(view.frame())?;
        match keys.recv_timeout(POLL_INTERVAL) {
            Ok(key) if !view.press(key) => {}
            Err(RecvTimeoutError::Timeout) => {}
            _ => break,
        }
    }
    Ok(())
}
