//! An unprivileged daemon on a 1 GiB volume, under retention, client churn, restarts and token rotation.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{LogOffset, StreamId};
use stratalog_client::ClientOptions;
use testkit::unprivileged::{NOBODY, Sandbox};
use testkit::wait_until;

use crate::support::*;

/// One round starts every second. Together they write 1.4 GiB.
const ROUNDS: u64 = 900;
const BATCHES_PER_ROUND: u64 = 80;
const DOCUMENT_BYTES: usize = 20 << 10;
const COLLECTIONS: u64 = 4;

const CONFIG: &str = r#"
directory = "volume/log"
token_file = "tokens"
retention.up_to_cursors = { max_age_seconds = 600, max_log_bytes = 200_000_000 }
"#;

/// The resources that must level off, and the growth that counts as noise.
const RESOURCES: [(&str, u64); 4] =
    [("anonymous_memory_bytes", 4 << 20), ("log_bytes", 0), ("producers", 0), ("descriptors", 4)];

/// A mounted ext4 file system.
struct Volume(PathBuf);

impl Volume {
    fn mount(path: PathBuf) -> Volume {
        let name = path.display();
        shell(&format!("truncate -s 1G '{name}.img' && mkfs.ext4 -q '{name}.img'"));
        shell(&format!("mount -o loop '{name}.img' '{name}' && chown {NOBODY} '{name}'"));
        Volume(path)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

fn shell(script: &str) {
    assert!(Command::new("sh").args(["-c", script]).status().unwrap().success(), "{script}");
}

/// Returns the record that belongs at `offset`.
fn expected_record(id: StreamId, offset: u64) -> OperationRecord {
    OperationRecord::add(format!("{id} {offset}")).document(format!("{offset:8}").repeat(DOCUMENT_BYTES / 8))
}

/// Checks that the records after the cursor are exactly those before `end`, and moves the cursor past them.
fn consume(client: &Ingest, id: StreamId, end: u64) {
    let mut next = client.collection(id).cursors().unwrap()[0].log_offset.next();
    assert_eq!(client.collection(id).log_offsets().unwrap().end, LogOffset(end));
    while next.0 < end {
        let page = client.collection(id).read_page(next, 1_000, u64::MAX).unwrap();
        for entry in &page {
            let mut expected = Vec::new();
            expected_record(id, next.0).encode_into(&mut expected).unwrap();
            assert!(entry.record.payload()[..] == expected[..], "wrong record at offset {next} of {id}");
            next = next.next();
        }
        client.collection(id).cursor("checker").advance(page.last().unwrap().seq_id).unwrap();
    }
}

#[test]
#[ignore = "takes 15 minutes, and needs root to mount a volume"]
fn resources_level_off_and_records_are_written_once() {
    let sandbox = Sandbox::new(STRATALOGD, 0o555, &["volume"]);
    let _volume = Volume::mount(sandbox.path("volume"));
    let output = sandbox.path("output");
    let mut token = "token-0".to_owned();
    fs::write(sandbox.path("config.toml"), CONFIG).unwrap();
    fs::write(sandbox.path("tokens"), format!("write {token}")).unwrap();
    let spawn = |address: &str| {
        Daemon::spawn_logged(
            sandbox.command(&format!("--config config.toml --listen {address}")).envs(CREATE_LOG),
            &output,
        )
    };
    let assert_no_errors = || {
        let output = fs::read_to_string(&output).unwrap();
        assert!(!output.contains("ERROR"), "{output}");
    };
    let (mut daemon, address, mut status) = spawn(&private_address().to_string());
    let connect = |token: &str| {
        ClientOptions::new()
            .deadline(Duration::from_secs(60))
            .token(token)
            .connect(&format!("http://{address}"))
    };

    let start = Instant::now();
    let mut samples = Vec::new();
    for round in 0..ROUNDS {
        std::thread::sleep(Duration::from_secs(round).saturating_sub(start.elapsed()));
        let client = connect(&token).unwrap();
        let id = testkit::stream((1 + round % COLLECTIONS).into());
        let first = 1 + round / COLLECTIONS * BATCHES_PER_ROUND;
        if first == 1 {
            client.collection(id).cursor("checker").advance(stratalog::SeqId(0)).unwrap();
        }
        // These records were written several rounds ago, possibly before a restart.
        consume(&client, id, first);
        let submit = |offset| (offset, client.collection(id).submit(&[expected_record(id, offset)]).unwrap());
        let pending: Vec<_> = (first..first + BATCHES_PER_ROUND).map(submit).collect();
        for (offset, pending) in pending {
            assert_eq!(pending.wait().unwrap().first_log_offset, LogOffset(offset));
            // The second half has no restarts, because they would hide a leak.
            if offset == first && round % 35 == 5 && round < ROUNDS / 2 {
                if round % 2 == 0 {
                    daemon.terminate()
                } else {
                    drop(daemon)
                }
                assert_no_errors();
                (daemon, _, status) = spawn(&address.to_string());
            }
        }
        if round + COLLECTIONS >= ROUNDS {
            consume(&client, id, first + BATCHES_PER_ROUND);
        }
        client.close().unwrap();

        if round % 20 == 7 {
            let old = std::mem::replace(&mut token, format!("token-{round}"));
            fs::write(sandbox.path("tokens"), format!("write {token}")).unwrap();
            daemon.signal("HUP");
            wait_until("the new token is accepted", || connect(&token).is_ok());
            connect(&old).unwrap_err();
        }
        if round % 10 == 9 {
            wait_for_metric(status, "backend{name=\"ready\"}", 1);
            let sample = RESOURCES.map(|(name, _)| match name {
                "descriptors" => fs::read_dir(format!("/proc/{}/fd", daemon.0.id())).unwrap().count() as u64,
                _ => metric(status, name).unwrap(),
            });
            println!("round {round} at {:.0?}: {sample:?}", start.elapsed());
            samples.push(sample);
        }
    }
    daemon.terminate();
    assert_no_errors();

    let (earlier, later) = samples.split_at(samples.len() * 2 / 3);
    for (index, (name, noise)) in RESOURCES.into_iter().enumerate() {
        let [earlier, later] =
            [earlier, later].map(|part| part.iter().map(|sample| sample[index]).max().unwrap());
        println!("peak of {name}: {earlier} in the first ten minutes, {later} in the last five");
        assert!(later <= earlier + earlier / 4 + noise, "{name} is still growing");
    }
}
