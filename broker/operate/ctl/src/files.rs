//! The passwords and definitions that commands read from standard input or exchange with files.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, IsTerminal, Read, Write};

use leveret_bytes::decode_text;
use leveret_topology::OMITTED_FIELD;

use crate::console::Console;
use crate::protocol::{Failure, Output, REQUEST_BYTES_MAX, Request, exit};
use crate::usage::{CommandLine, usage_error};

/// Reads a password as one line of standard input. A terminal echoes it: the standard library
/// cannot turn echo off.
pub(crate) fn read_password(
    request: &Request,
    console: &mut Console<'_>,
) -> Result<String, Failure> {
    /// Maximum password length in bytes.
    const PASSWORD_BYTES_MAX: u64 = 64 << 10;
    if std::io::stdin().is_terminal() {
        let _ = write!(console.err, "Password: ");
        let _ = console.err.flush();
    }
    let mut line = String::new();
    let read = BufReader::new((&mut *console.input).take(PASSWORD_BYTES_MAX)).read_line(&mut line);
    let password = line.trim_end_matches(['\r', '\n']);
    if read.is_err() || password.is_empty() {
        let code = match request.verb.as_str() {
            "add_user" => exit::DATA_ERROR,
            _ => exit::SOFTWARE,
        };
        let text = "Password is not provided via argument or stdin";
        return Err(Failure::new(code, text));
    }
    Ok(password.to_owned())
}

pub(crate) fn read_definitions(
    request: &Request,
    line: &CommandLine<'_>,
    console: &mut Console<'_>,
) -> Result<String, Failure> {
    let bytes_max = REQUEST_BYTES_MAX as u64;
    let mut bytes = Vec::new();
    let path = request.arg(0).unwrap_or("-");
    let read = if path == "-" {
        (&mut *console.input)
            .take(bytes_max)
            .read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(bytes_max).read_to_end(&mut bytes))
    };
    let unreadable =
        |why: String| Failure::new(exit::DATA_ERROR, format!("cannot read {path}: {why}"));
    match read {
        Ok(REQUEST_BYTES_MAX) => Err(unreadable(format!(
            "definitions must be smaller than {REQUEST_BYTES_MAX} bytes; split the file"
        ))),
        // An empty pipe usually means that the command before it failed.
        Ok(0) if path == "-" => Err(unreadable("standard input is empty".to_owned())),
        Ok(_) => decode_text(&bytes)
            .map(String::from)
            .map_err(|error| unreadable(error.to_string())),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let what = format!("Bad argument: File {path} does not exist");
            Err(usage_error(line, exit::DATA_ERROR, &what))
        }
        Err(error) => Err(unreadable(error.to_string())),
    }
}

pub(crate) fn write_definitions(request: &Request, output: &Output) -> Result<(), Failure> {
    let path = request.arg(0).unwrap_or_default();
    let text = match output {
        Output::Report { text, .. } => text.as_str(),
        _ => "",
    };
    let file = leveret_host::private::overwrite(path.as_ref());
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| {
        Failure::new(
            exit::CANNOT_CREATE,
            format!("cannot write to {path}: {error}"),
        )
    })
}

/// Warns if an export lacks the passwords of links.
pub(crate) fn warn_of_omitted_passwords(output: &Output, console: &mut Console<'_>) {
    let field = format!("\"{OMITTED_FIELD}\":");
    if matches!(output, Output::Report { text, .. } if text.contains(&field)) {
        let _ = writeln!(
            console.err,
            "Warning: the export omits the passwords of shovels and federation upstreams, so they \
             cannot log in after an import elsewhere. Add --secrets to include them."
        );
    }
}
