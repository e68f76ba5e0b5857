//! `export` and `import`. Both pass the lines on in chunks, which the node writes and parses.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use encoding_rs_io::DecodeReaderBytesBuilder;
use leveret_bytes::NotText;
use serde_json::{Value, json};

use super::{CANCELLED, Result, Tool, array, catch_interrupts, is_interrupted, number};
use crate::messages::counted;
use crate::protocol::{Failure, FailureCause, exit};

/// A chunk of an import ends at this size.
const CHUNK_BYTES: usize = 1 << 20;
/// The longest line of an import. It has to fit into one request.
const LINE_BYTES_MAX: u64 = 60 << 20;

/// Creates a file that only its owner can read, because messages may hold secrets.
fn create(path: &Path) -> io::Result<File> {
    leveret_host::private::file()
        .read(true)
        .create_new(true)
        .open(path)
}

fn temporary_path() -> io::Result<PathBuf> {
    Ok(std::env::temp_dir().join(format!("leveret-import-{:x}", getrandom::u64()?)))
}

/// Saves what has come from a pipe, whose writer may have removed the messages from their queue.
fn save(mut input: &File) -> io::Result<PathBuf> {
    let path = temporary_path()?;
    let mut file = create(&path)?;
    input.rewind()?;
    io::copy(&mut input, &mut file)?;
    file.sync_all().map(|()| path)
}

/// Creates a file without a name.
fn temporary() -> io::Result<File> {
    let path = temporary_path()?;
    let file = create(&path)?;
    std::fs::remove_file(path).map(|()| file)
}

/// Opens the input so that it can be read twice. A pipe is copied to a temporary file.
fn open_input(path: Option<&Path>) -> io::Result<File> {
    let mut input: Box<dyn Read> = match path.map(File::open).transpose()? {
        Some(file) if file.metadata()?.is_file() => return Ok(file),
        Some(pipe) => Box::new(pipe),
        None => Box::new(io::stdin()),
    };
    let mut copy = temporary()?;
    io::copy(&mut input, &mut copy).map(|_| copy)
}

/// Reads a file from its start as UTF-8, without a byte order mark. UTF-16 with a mark is
/// converted. Other bytes pass unchanged, so that the caller can name the line of an invalid one.
fn read_as_utf8(mut file: &File) -> io::Result<impl BufRead> {
    file.rewind()?;
    let decoder = DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(file);
    Ok(BufReader::new(decoder))
}

/// Opens the input as JSON Lines. The items of a JSON array become lines.
fn open_lines(file: &File) -> io::Result<File> {
    if !array::starts(read_as_utf8(file)?)? {
        return file.try_clone();
    }
    let lines = temporary()?;
    array::to_lines(read_as_utf8(file)?, BufWriter::new(&lines), LINE_BYTES_MAX)?;
    Ok(lines)
}

/// Sleeps until `messages` are within `rate` since `began`, which it then sets to now.
fn pace(began: &mut Instant, messages: u64, rate: u64) {
    let time = Duration::from_secs_f64(messages as f64 / rate as f64);
    std::thread::sleep(time.saturating_sub(began.elapsed()));
    *began = Instant::now();
}

fn with_note(failure: Failure, note: &str) -> Failure {
    Failure::plain(failure.code, format!("{}\n{note}", failure.text))
}

fn check_not_interrupted() -> Result {
    if is_interrupted() {
        Err(Failure::plain(CANCELLED, "The command was cancelled."))
    } else {
        Ok(())
    }
}

impl<'a> Tool<'a> {
    /// The file's path, or `None` for the standard stream.
    fn path(&self) -> Option<&'a Path> {
        let path = self.matches.get_one::<PathBuf>("file")?;
        (path != Path::new("-")).then_some(path)
    }

    fn file_error(&self, code: u8, error: &io::Error) -> Failure {
        let path = self.path().unwrap_or(Path::new("standard input"));
        Failure::new(code, format!("{}: {error}", path.display()))
    }

    pub(super) fn export(&mut self) -> Result {
        let Some(path) = self.path().filter(|_| !self.matches.get_flag("dry-run")) else {
            return self.export_to(None);
        };
        catch_interrupts()?;
        let file = create(path).map_err(|it| self.file_error(exit::CANNOT_CREATE, &it))?;
        // Nothing in an incomplete file would show that it is one.
        self.export_to(Some(&file))
            .inspect_err(|_| drop(std::fs::remove_file(path)))
    }

    fn export_to(&mut self, file: Option<&File>) -> Result {
        let dry_run = self.matches.get_flag("dry-run");
        let rate = self.count("rate").filter(|_| !dry_run).unwrap_or(u64::MAX);
        let (limit, mut done, mut began) =
            (self.count("limit").unwrap_or(u64::MAX), 0, Instant::now());
        self.pages(
            "export",
            json!({"limit": limit.min(rate), "dry_run": dry_run}),
            |tool, page, query| {
                let (lines, count) = (
                    page["lines"].as_str().unwrap_or_default(),
                    number(&page["messages"]),
                );
                match file {
                    Some(mut file) => file
                        .write_all(lines.as_bytes())
                        .map_err(|it| tool.file_error(exit::CANNOT_CREATE, &it))?,
                    None => tool.print(lines).map_err(|failure| match failure.code {
                        exit::OK => Failure::new(
                            exit::CANNOT_CREATE,
                            "the export is incomplete, because its reader has closed the pipe",
                        ),
                        _ => failure,
                    })?,
                }
                done += count;
                query["limit"] = limit.saturating_sub(done).min(rate).into();
                pace(&mut began, count, rate);
                check_not_interrupted().map(|()| done < limit)
            },
        )?;
        file.map_or(Ok(()), File::sync_all)
            .map_err(|it| self.file_error(exit::CANNOT_CREATE, &it))?;
        let count = counted(done, "message");
        if dry_run {
            return self.print(&format!("Would export {count}.\n"));
        }
        self.progress.line(&format!("Exported {count}."));
        Ok(())
    }

    pub(super) fn import(&mut self) -> Result {
        let input =
            open_input(self.path()).map_err(|error| self.file_error(exit::DATA_ERROR, &error))?;
        let is_only_copy = !self.path().is_some_and(Path::is_file)
            && !self.matches.get_flag("dry-run")
            && input.metadata().is_ok_and(|file| file.len() > 0);
        match self.import_from(&input) {
            Err(failure) if is_only_copy && failure.code != exit::OK => {
                let note = match save(&input) {
                    Ok(path) => format!(
                        "The input is saved in {}. Import that file, or delete it.",
                        path.display()
                    ),
                    Err(error) => format!("The input could not be saved, and is lost: {error}"),
                };
                Err(with_note(failure, &note))
            }
            result => result,
        }
    }

    fn import_from(&mut self, input: &File) -> Result {
        let file = open_lines(input).map_err(|error| self.file_error(exit::DATA_ERROR, &error))?;
        let mut next_line = self.count("from-line").unwrap_or(1);
        let total = self
            .send_lines(&file, &mut { next_line }, None)
            .map_err(|it| with_note(it, "Nothing was imported."))?;
        if self.matches.get_flag("dry-run") {
            return self.print(&format!("Would import {}.\n", counted(total, "message")));
        }
        catch_interrupts()?;
        let done = self
            .send_lines(&file, &mut next_line, Some(total))
            .map_err(|it| match it.cause() {
                Some(FailureCause::PartialImport) => {
                    with_note(it, "Continue at that line with --from-line.")
                }
                _ => with_note(it, &format!("Continue with --from-line {next_line}.")),
            })?;
        self.print(&format!("Imported {}.\n", counted(done, "message")))
    }

    /// Sends the lines from `next_line` on, and advances that as the node confirms them. Without
    /// the `total` of an earlier pass, the node only checks them. Returns the number of messages.
    fn send_lines(&mut self, file: &File, next_line: &mut u64, total: Option<u64>) -> Result<u64> {
        let mut reader =
            read_as_utf8(file).map_err(|error| self.file_error(exit::DATA_ERROR, &error))?;
        let rate = total.and(self.count("rate")).unwrap_or(u64::MAX);
        let mut chunk = String::new();
        let (mut line, mut done, mut began) = (0, 0, Instant::now());
        // The node checks the queue's length limit against all chunks together.
        let mut planned = Value::Null;
        loop {
            line += 1;
            let refuse = |why: &str| Failure::new(exit::DATA_ERROR, format!("line {line}: {why}"));
            let not_text =
                || self.file_error(exit::DATA_ERROR, &io::Error::other(NotText { line }));
            let start = chunk.len();
            let length = reader
                .by_ref()
                .take(LINE_BYTES_MAX)
                .read_line(&mut chunk)
                .map_err(|error| match error.kind() {
                    io::ErrorKind::InvalidData => not_text(),
                    _ => refuse(&error.to_string()),
                })?;
            if chunk[start..].contains('\0') {
                return Err(not_text());
            }
            if length as u64 == LINE_BYTES_MAX {
                return Err(refuse("the line is longer than 60 MiB"));
            }
            if line < *next_line {
                chunk.clear();
            }
            if length > 0
                && chunk.len() < CHUNK_BYTES
                && (line + 1).saturating_sub(*next_line) < rate
            {
                continue;
            }
            check_not_interrupted()?;
            let mut request =
                json!({"lines": chunk, "first_line": *next_line, "dry_run": total.is_none()});
            self.pass_allow_drops(&mut request);
            if !planned.is_null() {
                request["planned"] = planned;
            }
            let mut reply = self.call("import", &request)?;
            let count = number(&reply["messages"]);
            planned = reply["planned"].take();
            (*next_line, done) = (line + 1, done + count);
            if length == 0 {
                return Ok(done);
            }
            chunk.clear();
            total.inspect(|total| self.progress.update("Importing", done, *total));
            pace(&mut began, count, rate);
        }
    }
}
