//! A blocking connection for Redis's line-based protocol.
//!
//! It does less work than Redis's client libraries: a call is one write and a read on the same thread.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

use crate::server::TIMEOUT;

pub(crate) struct Connection(Mutex<Reader>);

impl Connection {
    pub(crate) fn open(address: &str) -> Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let input = BufReader::with_capacity(64 << 10, socket);
        Ok(Connection(Mutex::new(Reader { input, buffer: Vec::new() })))
    }

    /// Sends the commands that `encode` writes, and passes their responses to `decode`.
    pub(crate) fn call<T>(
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

pub(crate) struct Reader {
    input: BufReader<TcpStream>,
    buffer: Vec<u8>,
}

impl Reader {
    /// Reads a line, and strips its CRLF.
    pub(crate) fn line(&mut self) -> Result<&str> {
        self.buffer.clear();
        self.input.read_until(b'\n', &mut self.buffer)?;
        Ok(str::from_utf8(self.buffer.strip_suffix(b"\r\n").context("the server disconnected")?)?)
    }

    /// Reads `len` bytes and the CRLF after them.
    pub(crate) fn bytes(&mut self, len: usize) -> Result<&[u8]> {
        self.buffer.clear();
        (&mut self.input).take(len as u64 + 2).read_to_end(&mut self.buffer)?;
        ensure!(self.buffer.len() == len + 2, "the server disconnected");
        Ok(&self.buffer[..len])
    }
}
