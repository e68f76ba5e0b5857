//! A log file with its rotation. As in RabbitMQ, `NAME.0` is the newest rotated file.
//!
//! No crate fits. `file-rotate` 0.8 panics if another program has removed a file, which would end the
//! node. It and `logroller` 0.1 rotate by size or by period, not by both, and at no chosen time of day.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use chrono::{DateTime, Datelike, Local, NaiveDate, NaiveDateTime};
use flate2::Compression;
use flate2::write::GzEncoder;
use leveret_config::{Days, Rotation, Schedule};

/// A file that is also reopened when another program has moved or removed it. The first file is
/// private unless it exists, and each later one gets the mode of the one before.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    rotation: Rotation,
    /// The last rotation has failed, and that is logged.
    has_failed: bool,
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(mode & 0o777)
        .open(path)
}

/// The first time of a schedule after `time`.
fn next_after(schedule: Schedule, time: NaiveDateTime) -> Option<NaiveDateTime> {
    let is_scheduled = |date: &NaiveDate| match schedule.days {
        Days::All => true,
        Days::OfWeek(day) => date.weekday().num_days_from_sunday() == day,
        Days::OfMonth(day) => date.day() == day.min(date.num_days_in_month().into()),
    };
    let times_of = |date: NaiveDate| {
        let hours = schedule.hour.map_or(0..=23, |hour| hour..=hour);
        hours.filter_map(move |hour| date.and_hms_opt(hour, schedule.minute, 0))
    };
    time.date()
        .iter_days()
        .filter(is_scheduled)
        .flat_map(times_of)
        .find(|next| *next > time)
}

impl LogFile {
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<LogFile> {
        Ok(LogFile {
            path: path.to_owned(),
            file: append_to(path, leveret_host::private::FILE_MODE)?,
            rotation,
            has_failed: false,
        })
    }

    /// Follows the path, and returns the metadata of the file that is open then.
    fn reopen(&mut self) -> io::Result<fs::Metadata> {
        let open = self.file.metadata()?;
        if fs::metadata(&self.path)
            .is_ok_and(|found| (found.dev(), found.ino()) == (open.dev(), open.ino()))
        {
            return Ok(open);
        }
        // If the new file cannot be opened, keep writing to the old one.
        if let Ok(new) = append_to(&self.path, open.mode()) {
            self.file = new;
        }
        self.file.metadata()
    }

    /// The time of the last write decides, so a time that passed while the node was down counts.
    fn is_due(&self, open: &fs::Metadata) -> bool {
        let next = self.rotation.schedule.and_then(|schedule| {
            next_after(
                schedule,
                DateTime::<Local>::from(open.modified().ok()?).naive_local(),
            )
        });
        let is_full = (1..=open.len()).contains(&self.rotation.size_bytes);
        let is_old = open.len() > 0 && next.is_some_and(|next| next <= Local::now().naive_local());
        // The path may be a link such as /dev/stdout.
        (is_full || is_old) && open.is_file() && !self.path.is_symlink()
    }

    fn rotate(&self, mode: u32) -> io::Result<()> {
        let names = |number: u32| {
            ["", ".gz"].map(|suffix| {
                let mut name = self.path.clone().into_os_string();
                name.push(format!(".{number}{suffix}"));
                PathBuf::from(name)
            })
        };
        let is_free = |number: &u32| !names(*number).iter().any(|name| name.exists());
        // Files with higher numbers may be those of logrotate.
        let count = self.rotation.count;
        for number in (0..(0..count).find(is_free).unwrap_or(count)).rev() {
            let moves = names(number).into_iter().zip(names(number + 1));
            for (from, to) in moves.filter(|(from, _)| from.exists()) {
                if number + 1 < count {
                    fs::rename(from, to)?
                } else {
                    fs::remove_file(from)?
                }
            }
        }
        if count == 0 {
            return fs::remove_file(&self.path);
        }
        let [plain, compressed] = names(0);
        fs::rename(&self.path, &plain)?;
        if self.rotation.compresses {
            let file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(compressed)?;
            let mut encoder = GzEncoder::new(file, Compression::fast());
            io::copy(&mut File::open(&plain)?, &mut encoder)?;
            encoder.finish()?.sync_all()?;
            fs::remove_file(plain)?;
        }
        Ok(())
    }
}

impl Write for LogFile {
    /// Writes whole lines, up to the one that fills the file.
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut open = self.reopen()?;
        if self.is_due(&open) {
            let rotated = self.rotate(open.mode());
            if !std::mem::replace(&mut self.has_failed, rotated.is_err())
                && let Err(error) = rotated
            {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "cannot rotate a log file; it keeps growing. Check its directory's permissions \
                     and free space"
                );
            }
            open = self.reopen()?;
        }
        let free = self.rotation.size_bytes.checked_sub(open.len() + 1);
        let end = free.and_then(|free| {
            let beyond = lines.get(usize::try_from(free).ok()?..)?;
            Some(lines.len() - beyond.len() + beyond.iter().position(|byte| *byte == b'\n')? + 1)
        });
        let end = end.unwrap_or(lines.len());
        self.file.write_all(&lines[..end]).map(|()| end)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_give_their_next_time() {
        let saturday = "2027-02-06T12:10:00".parse().unwrap();
        for (date, expected) in [
            ("$H30", "02-06T12:30"),
            ("$H10", "02-06T13:10"),
            ("$D0", "02-07T00:00"),
            ("$D12H30", "02-06T12:30"),
            ("$W1D23", "02-08T23:00"),
            ("$M1D0", "03-01T00:00"),
            ("$ML", "02-28T00:00"),
        ] {
            let text = format!("log.file.rotation.date = {date}");
            let config = leveret_config::Config::from_text(&text, "test").unwrap();
            let schedule = config.log.rotation("file").schedule.unwrap();
            assert_eq!(
                next_after(schedule, saturday),
                Some(format!("2027-{expected}:00").parse().unwrap())
            );
        }
    }
}
