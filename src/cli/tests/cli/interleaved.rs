//! Loads through the service whose collection changes with nearly every line.

use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use servicekit::{Config, Service};
use stratalog::ingest::{Ingest, IngestOptions};

use crate::support::*;

const RECORDS: u32 = 1200;

/// Returns the lines of 64 tenants, each with one to three records in a row.
fn input() -> Vec<u8> {
    let tenant = |n: u32| format!("tenant-{}", (n / 6 * 3 + [0, 1, 1, 2, 2, 2][n as usize % 6]) % 64);
    String::from_iter((0..RECORDS).map(|n| line(n, Some(&tenant(n))))).into_bytes()
}

#[track_caller]
fn assert_loaded(log: &str, records: u32) {
    assert_eq!(ids(&run(&format!("cat --log {log}")).success()), numbered_ids(0..records));
}

#[test]
fn batches_share_commits() {
    let tmp = TestDir::new();
    let log = Ingest::open(tmp.path("log")).unwrap();
    let service = Service::with(log.clone(), Config::default());
    let summary = run_with(&format!("ingest --log {} --json", service.url), &input()).json();
    assert_loaded(&service.url, RECORDS);
    let commits = log.log().unwrap().stats().commits.syncs;
    assert!(commits < summary["batches"].as_u64().unwrap(), "{commits} commits for {summary}");
}

#[test]
fn nothing_follows_a_rejected_batch() {
    let log = IngestOptions::new().log(stratalog::Options::new().max_record_bytes(1000)).ephemeral();
    let service = Service::with(log.unwrap(), Config::default());
    let input = [input(), bulk_records(1), input()].concat();
    run_with(&format!("ingest --log {} --batch 70", service.url), &input).fails_with(3, "1201");
    assert_loaded(&service.url, RECORDS);
}

#[test]
fn concurrent_loads_write_each_record_once() {
    concurrent_loads(&Service::in_memory());
}

#[test]
fn load_outlasts_lost_answers() {
    lost_answers(&Service::in_memory());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn loads_on_postgres() {
    for (number, check) in [concurrent_loads, lost_answers].into_iter().enumerate() {
        let schema = format!("interleaved_{}_{number}", std::process::id());
        let address = format!("{}?schema={schema}", std::env::var("TEST_POSTGRES").unwrap());
        let log = servicekit::migrate::open(&address, true).unwrap();
        let mut config = Config::default();
        config.backend = Some(address.into());
        check(&Service::with(log, config));
    }
}

fn concurrent_loads(Service { url, .. }: &Service) {
    let tmp = TestDir::new();
    let file = tmp.file("input", &input());
    let load = |batch| format!("ingest {file} --log {url} --load-id a --batch {batch}");
    let racing = [20, 35, 100].map(|batch| start(&load(batch)));
    let codes = racing.map(|load| load.wait_with_output().unwrap().status.code().unwrap());
    assert!(codes.contains(&0) && codes.iter().all(|code| [0, 5].contains(code)), "{codes:?}");
    assert_loaded(url, RECORDS);
}

fn lost_answers(Service { url, .. }: &Service) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = format!("http://{}", listener.local_addr().unwrap());
    let (address, connections) = (url.trim_start_matches("http://").to_owned(), Arc::new(AtomicU32::new(0)));
    let counter = Arc::clone(&connections);
    thread::spawn(move || {
        for client in listener.incoming() {
            let number = counter.fetch_add(1, Ordering::SeqCst);
            let (client, server) = (client.unwrap(), TcpStream::connect(&address).unwrap());
            forward(&client, &server, u64::MAX);
            forward(&server, &client, 1000 << number.min(20));
        }
    });
    let summary = run_with(&format!("ingest --log {relay} --json"), &input()).json();
    assert!(connections.load(Ordering::SeqCst) > 3 && summary["records"] == RECORDS, "{summary}");
    assert_loaded(url, RECORDS);
}

/// Copies up to `bytes`, and then closes the connection.
fn forward(from: &TcpStream, to: &TcpStream, bytes: u64) {
    let (from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        drop(io::copy(&mut from.take(bytes), &mut to));
        to.shutdown(Shutdown::Both)
    });
}
