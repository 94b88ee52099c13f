//! NATS JetStream with `sync_interval: always`. Atomic batches need version 2.12 or later. See
//! <https://docs.nats.io/reference/reference-protocols/nats-protocol>.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use stratalog_bench::engine::Visitor;
use uuid::Uuid;

use crate::connection::{Connection, Reader};
use crate::server::{Client, PAGE_RECORDS, Process};

pub(crate) struct Nats {
    connection: Connection,
    /// The subject on which this client receives responses.
    inbox: String,
}

impl Client for Nats {
    fn start_server(dir: &Path) -> Result<(Process, String)> {
        let config = json!({
            "listen": "127.0.0.1:-1",
            "jetstream": { "store_dir": dir, "sync_interval": "always" },
            // This client does not answer pings.
            "ping_interval": "24h",
        });
        let path = dir.join("nats.conf");
        fs::write(&path, config.to_string())?;
        Process::start(Command::new("nats-server").arg("-c").arg(path), dir, "client connections on ")
    }

    fn connect(address: &str) -> Result<Self> {
        let inbox = format!("_INBOX.{}", Uuid::new_v4().simple());
        let nats = Nats { connection: Connection::open(address)?, inbox };
        let stream = json!({ "name": "log", "storage": "file", "allow_direct": true, "allow_atomic": true });
        let encode = |out: &mut Vec<u8>| {
            write!(
                out,
                "CONNECT {}\r\n",
                json!({ "verbose": false, "headers": true, "no_responders": true })
            )?;
            write!(out, "SUB {} 1\r\n", nats.inbox)?;
            publish(out, "$JS.API.STREAM.CREATE.log", &nats.inbox, stream.to_string().as_bytes())
        };
        let response = nats.connection.call(encode, response)?;
        ensure!(response["config"]["allow_atomic"] == true, "nats-server 2.12 or later is required");
        Ok(nats)
    }

    fn append(&self, records: &[&[u8]]) -> Result<()> {
        let encode = |out: &mut Vec<u8>| {
            if let [record] = records {
                return publish(out, "log", &self.inbox, record);
            }
            let id = Uuid::new_v4();
            for (sequence, record) in (1..).zip(records) {
                // Only the last message commits the batch and asks for a response.
                let (commit, inbox) = if sequence == records.len() {
                    ("Nats-Batch-Commit: 1\r\n", &*self.inbox)
                } else {
                    ("", "")
                };
                let headers = format!(
                    "NATS/1.0\r\nNats-Batch-Id: {id}\r\nNats-Batch-Sequence: {sequence}\r\n{commit}\r\n"
                );
                write!(
                    out,
                    "HPUB log {inbox} {} {}\r\n{headers}",
                    headers.len(),
                    headers.len() + record.len()
                )?;
                out.extend_from_slice(record);
                out.extend_from_slice(b"\r\n");
            }
            Ok(())
        };
        self.connection.call(encode, response).map(drop)
    }

    fn scan(&self, visit: Visitor<'_>) -> Result<()> {
        for sequence in (1..).step_by(PAGE_RECORDS) {
            let request =
                json!({ "seq": sequence, "batch": PAGE_RECORDS, "next_by_subj": "log" }).to_string();
            let encode =
                |out: &mut _| publish(out, "$JS.API.DIRECT.GET.log", &self.inbox, request.as_bytes());
            let count = self.connection.call(encode, |reader| {
                let mut count = 0;
                // A status message without a payload ends the page.
                while let record @ [_, ..] = message(reader)? {
                    visit(record);
                    count += 1;
                }
                Ok(count)
            })?;
            if count < PAGE_RECORDS {
                break;
            }
        }
        Ok(())
    }
}

fn publish(out: &mut Vec<u8>, subject: &str, inbox: &str, payload: &[u8]) -> io::Result<()> {
    write!(out, "PUB {subject} {inbox} {}\r\n", payload.len())?;
    out.extend_from_slice(payload);
    out.write_all(b"\r\n")
}

/// Reads the next message and returns its payload.
fn message(reader: &mut Reader) -> Result<&[u8]> {
    loop {
        let line = reader.line()?;
        ensure!(!line.starts_with("-ERR"), "NATS responded with {line}");
        let mut sizes = line.rsplit(' ').map(str::parse::<usize>);
        let mut size = || sizes.next().and_then(Result::ok).context("malformed message");
        let (total, headers) = match line.split(' ').next() {
            Some("MSG") => (size()?, 0),
            Some("HMSG") => (size()?, size()?),
            _ => continue,
        };
        return reader.bytes(total)?.get(headers..).context("malformed message");
    }
}

/// Reads a successful response of the JetStream API.
fn response(reader: &mut Reader) -> Result<Value> {
    let response: Value = serde_json::from_slice(message(reader)?).context("JetStream did not respond")?;
    ensure!(response.get("error").is_none(), "NATS responded with {response}");
    Ok(response)
}
