//! The ingest guide's way to delete a tenant, with two slow consumers in a process that is killed repeatedly.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use stratalog::ingest::{Ingest, OperationRecord, Subscriptions};
use stratalog::{Start, SubscribeOptions};
use testkit::{TIMEOUT, run_threads, sized};

use crate::in_own_process;

const DIRECTORY: &str = "STRATALOG_TEST_DIRECTORY";
const CONSUMERS: [&str; 2] = ["search", "billing"];
const TENANT_DELETED: &str = "$tenant-deleted";

/// Starts a consumer whose index has a directory for each tenant, and a file for each record.
fn start_consumer(ingest: &Ingest, root: &Path, cursor: &str) -> Subscriptions {
    let index = root.join(cursor);
    let options = SubscribeOptions::from(Start::cursor(cursor)).purge(true);
    let consumer = ingest.subscribe_all(options, move |tenant, entries| {
        thread::sleep(Duration::from_millis(50));
        let documents = index.join(tenant.id().to_string());
        for entry in entries {
            fs::create_dir_all(&documents)?;
            match entry.record.id() {
                TENANT_DELETED => fs::remove_dir_all(&documents)?,
                id => fs::write(documents.join(id), "")?,
            }
        }
        Ok(())
    });
    consumer.unwrap()
}

fn delete_tenant(ingest: &Ingest, consumers: &[Subscriptions], tenant: &str) {
    let last = ingest.submit_embedding(tenant, &OperationRecord::delete(TENANT_DELETED)).unwrap();
    for consumer in consumers {
        if let Err(error) = consumer.wait_for(tenant, last, TIMEOUT) {
            panic!("{error}: {:?}", consumer.status());
        }
    }
    ingest.delete_log(tenant).unwrap();
}

/// Deletes the tenants that an earlier process has left, and then creates and deletes `rounds` more on each thread.
fn run_service(root: &Path, rounds: u32) {
    let ingest = Ingest::open(root.join("log")).unwrap();
    let consumers = CONSUMERS.map(|cursor| start_consumer(&ingest, root, cursor));
    for info in ingest.collections().unwrap() {
        delete_tenant(&ingest, &consumers, &info.name.unwrap());
    }
    run_threads(8, |_| {
        for tenant in (0..rounds).map(|_| format!("tenant-{}", fastrand::u64(..))) {
            for id in ["a", "b", "c"] {
                ingest.submit_embedding(&tenant, &OperationRecord::upsert(id)).unwrap();
                thread::sleep(Duration::from_millis(fastrand::u64(..30)));
            }
            delete_tenant(&ingest, &consumers, &tenant);
            println!("\ndeleted");
        }
    });
}

#[test]
fn no_index_keeps_a_deleted_tenant() {
    if let Some(root) = env::var_os(DIRECTORY) {
        return run_service(Path::new(&root), 1_000);
    }
    // Other tests fork this process in a loop, which is slow in a sandbox and may hold up the consumers.
    in_own_process(kill_and_restart_service);
}

fn kill_and_restart_service() {
    let root = tempfile::tempdir().unwrap();
    for _ in 0..env::var("KILLS").map_or(sized(2, 6), |kills| kills.parse().unwrap()) {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
        let mut child = command.env(DIRECTORY, root.path()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut deletions = lines.filter(|line| line == "deleted");
        assert!(deletions.nth(fastrand::usize(10..40)).is_some());
        child.kill().unwrap();
        child.wait().unwrap();
    }
    // A kill hides a thread that is stuck, so these rounds must run to their end.
    run_service(root.path(), 3);
    for cursor in CONSUMERS {
        assert_eq!(fs::read_dir(root.path().join(cursor)).unwrap().count(), 0, "{cursor}");
    }
}
