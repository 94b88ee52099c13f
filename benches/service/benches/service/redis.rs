//! Redis Streams with `appendfsync always`. See <https://redis.io/docs/latest/develop/reference/protocol-spec>.
//!
//! This client does less work than Redis's libraries: a call is one write and a read on the same thread.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use stratalog_bench::engine::Visitor;

use crate::server::{Client, PAGE_RECORDS, Process, TIMEOUT};

pub(crate) struct Redis(Mutex<Reader>);

impl Redis {
    /// Sends the commands that `encode` writes, and passes their responses to `decode`.
    fn call<T>(
        &self,
        encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
        decode: impl FnOnce(&mut Reader) -> Result<T>,
    ) -> Result<T> {
        let reader = &mut *self.0.lock();
        reader.buffer.clear();
        encode(&mut reader.buffer)?;
        reader.input.get_mut().write_all(&reader.buffer)?;
        decode(reader)
    }
}

#[allow(dead_code, reason = "only the benchmark of a remote consumer uses these")]
impl Redis {
    /// Creates the consumer group, which starts at the first record.
    pub(crate) fn create_group(&self) -> Result<()> {
        let encode = |out: &mut _| command(out, &[b"XGROUP", b"CREATE", b"log", b"group", b"0", b"MKSTREAM"]);
        self.call(encode, |reader| reader.line().map(drop))
    }

    /// Waits for the group's next page and visits it, and then acknowledges and removes it in one round trip.
    pub(crate) fn consume(&self, visit: Visitor<'_>) -> Result<()> {
        let read = format!("XREADGROUP GROUP group consumer COUNT {PAGE_RECORDS} BLOCK 0 STREAMS log >");
        let read = Vec::from_iter(read.split(' ').map(str::as_bytes));
        let mut ids = Vec::new();
        self.call(
            |out| command(out, &read),
            |reader| {
                // The response is `[[stream, entries]]`.
                length(reader, '*')?;
                length(reader, '*')?;
                string(reader)?;
                entries(reader, |id| ids.push(id.to_vec()), visit)
            },
        )?;
        let last = ids.last().context("the page is empty")?;
        let mut acknowledge: Vec<&[u8]> = vec![b"XACK", b"log", b"group"];
        acknowledge.extend(ids.iter().map(Vec::as_slice));
        self.call(
            |out| command(out, &acknowledge).and_then(|()| command(out, &[b"XTRIM", b"log", b"MINID", last])),
            |reader| (0..2).try_for_each(|_| length(reader, ':').map(drop)),
        )
    }
}

impl Client for Redis {
    fn start_server(dir: &Path) -> Result<(Process, String)> {
        // Redis cannot choose a port itself.
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--dir"]).arg(dir);
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        // Snapshots and rewrites would slow Redis down, and a growing stream gains nothing from them.
        command.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
        Ok((Process::start(&mut command, dir, "Ready to accept")?.0, address.to_string()))
    }

    fn connect(address: &str) -> Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let input = BufReader::with_capacity(64 << 10, socket);
        Ok(Redis(Mutex::new(Reader { input, buffer: Vec::new() })))
    }

    fn append(&self, records: &[&[u8]]) -> Result<()> {
        let add = |out: &mut Vec<u8>, record| command(out, &[b"XADD", b"log", b"*", b"id", record]);
        if let [record] = records {
            return self.call(|out| add(out, record), |reader| string(reader).map(drop));
        }
        let encode = |out: &mut Vec<u8>| {
            command(out, &[b"MULTI"])?;
            records.iter().try_for_each(|record| add(out, record))?;
            command(out, &[b"EXEC"])
        };
        self.call(encode, |reader| {
            for _ in 0..=records.len() {
                let line = reader.line()?;
                ensure!(line.starts_with('+'), "Redis responded with {line:?}");
            }
            (0..length(reader, '*')?).try_for_each(|_| string(reader).map(drop))
        })
    }

    fn scan(&self, visit: Visitor<'_>) -> Result<()> {
        let mut last_id = b"0".to_vec();
        let limit = PAGE_RECORDS.to_string();
        loop {
            let start = [b"(", &last_id[..]].concat();
            let encode =
                |out: &mut _| command(out, &[b"XRANGE", b"log", &start, b"+", b"COUNT", limit.as_bytes()]);
            let count =
                self.call(encode, |reader| entries(reader, |id| id.clone_into(&mut last_id), visit))?;
            if count < PAGE_RECORDS {
                return Ok(());
            }
        }
    }
}

struct Reader {
    input: BufReader<TcpStream>,
    buffer: Vec<u8>,
}

impl Reader {
    /// Reads a line, and strips its CRLF.
    fn line(&mut self) -> Result<&str> {
        self.buffer.clear();
        self.input.read_until(b'\n', &mut self.buffer)?;
        Ok(str::from_utf8(self.buffer.strip_suffix(b"\r\n").context("the server disconnected")?)?)
    }

    /// Reads `len` bytes and the CRLF after them.
    fn bytes(&mut self, len: usize) -> Result<&[u8]> {
        self.buffer.clear();
        (&mut self.input).take(len as u64 + 2).read_to_end(&mut self.buffer)?;
        ensure!(self.buffer.len() == len + 2, "the server disconnected");
        Ok(&self.buffer[..len])
    }
}

fn command(out: &mut Vec<u8>, arguments: &[&[u8]]) -> io::Result<()> {
    write!(out, "*{}\r\n", arguments.len())?;
    for argument in arguments {
        write!(out, "${}\r\n", argument.len())?;
        out.extend_from_slice(argument);
        out.extend_from_slice(b"\r\n");
    }
    Ok(())
}

/// Visits an array of stream entries, each of which is `[ID, [field, value]]`, and returns its length.
fn entries(reader: &mut Reader, mut visit_id: impl FnMut(&[u8]), visit: Visitor<'_>) -> Result<usize> {
    let count = length(reader, '*')?;
    for _ in 0..count {
        length(reader, '*')?;
        visit_id(string(reader)?);
        length(reader, '*')?;
        string(reader)?;
        visit(string(reader)?);
    }
    Ok(count)
}

/// Reads an integer (`:`), or the header of an array (`*`) or a string (`$`).
fn length(reader: &mut Reader, kind: char) -> Result<usize> {
    let line = reader.line()?;
    let length = line.strip_prefix(kind).and_then(|digits| digits.parse().ok());
    length.with_context(|| format!("Redis responded with {line:?}"))
}

fn string(reader: &mut Reader) -> Result<&[u8]> {
    let len = length(reader, '$')?;
    reader.bytes(len)
}
