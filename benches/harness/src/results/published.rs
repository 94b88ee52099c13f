//! What the published tables and charts show. The names of the runs are those in `benches/run`.

use anyhow::{Context, Result};

use super::run::Runs;
use super::table::Cell::{self, Medians, Millis, Of, RatioTo, RatioToBest};
use super::table::{Names, Table};
use crate::Metric::{
    Amount, ConsumedPercent, DeliveryP50Micros, DeliveryP99Micros, MemoryMib, P50Micros, P99Micros,
    P999Micros, Rate, Seconds, ServerMemoryMib, StallMicros, Threads,
};
use crate::chart;

const LOG: &str = "stratalog";
const BEST: Cell = RatioToBest(LOG);

fn rate(engine: &'static str) -> Cell {
    Medians(engine, &[Rate])
}

pub(super) fn throughput_chart(runs: &Runs) -> Result<String> {
    let workloads = runs.workloads(&["ingest", "ingest-collections", "durable", "batches", "stream-reads"]);
    let is_shown =
        |name: &str| ["ingest", "durable", "cold-stream"].iter().any(|word| name.starts_with(word));
    chart::throughput(&Vec::from_iter(workloads.filter(|workload| is_shown(&workload.name))))
}

pub(super) fn recovery_chart(runs: &Runs) -> Result<String> {
    chart::recovery(&Vec::from_iter(runs.workloads(&["recovery"])))?
        .context("the chart of recovery needs logs of several sizes; run `benches/run recovery`")
}

pub(super) fn tables() -> impl Iterator<Item = Table> {
    [ingest(), appends(), reads(), recovery(), servers(), feeds(), rows(), chroma()].into_iter().flatten()
}

fn ingest() -> Vec<Table> {
    const RUNS: &[&str] = &["ingest", "ingest-collections"];
    const QUEUES: Names = &[("stratalog", LOG), ("SQLite", "sqlite"), ("SQLite, grouped", "sqlite-grouped")];
    const INGEST: Names = &[
        ("1 producer, single records", "ingest-1-by-1"),
        ("The same, slow disk", "ingest-slow-disk"),
        ("The same, slow disk and sink", "ingest-slow-disk-and-sink"),
        ("1 producer, batches of 100", "ingest-1-by-100"),
        ("16 producers, single records", "ingest-16-by-1"),
        ("16 producers, batches of 100", "ingest-16-by-100"),
        ("16 producers, batches of 10, 1,000 collections", "ingest-1000-collections"),
    ];
    const CONSUMER: Names = &[
        ("1 producer, single records", "1-by-1-sync-0-sink-0"),
        ("The same, slow disk", "1-by-1-sync-4-sink-0"),
        ("The same, slow disk and sink", "1-by-1-sync-4-sink-2"),
        ("1 producer, batches of 100", "1-by-100-sync-0-sink-0"),
        ("16 producers, single records", "16-by-1-sync-0-sink-0"),
    ];
    const COLLECTIONS: Names = &[
        ("1", "collections-1"),
        ("1,000", "collections-1000"),
        ("1,000, slow sink", "collections-1000-slow-sink"),
        ("100,000", "collections-100000"),
        ("100,000, one producer", "collections-100000-one-producer"),
    ];
    let delay = |engine| Medians(engine, &[DeliveryP50Micros, DeliveryP99Micros]);
    vec![
        Table::new("ingest", RUNS, "Records/s", INGEST).each(QUEUES, rate).column("Ratio", BEST),
        Table::new("delivery", RUNS, "Delay, p50 / p99, ms", INGEST)
            .each(QUEUES, delay)
            .column("Our share, %", Medians(LOG, &[ConsumedPercent])),
        Table::new("consumer", &["consumer"], "Records/s", CONSUMER)
            .each(&[("With the consumer", LOG), ("Alone", "alone")], rate)
            .column("Ratio", BEST),
        Table::new("collections", &["collections"], "Collections", COLLECTIONS)
            .column("Records/s", rate(LOG))
            .column("Delay, p50 / p99, ms", delay(LOG))
            .column("Stall, ms", Medians(LOG, &[StallMicros]))
            .column("Threads", Medians(LOG, &[Threads]))
            .column("Memory, MiB", Medians(LOG, &[MemoryMib])),
    ]
}

fn appends() -> Vec<Table> {
    const RUNS: &[&str] = &["durable", "batches"];
    const GROWING: Names = &[
        ("stratalog", LOG),
        ("writeahead", "writeahead"),
        ("okaywal", "okaywal"),
        ("raft-engine", "raft-engine"),
        ("open-wal", "open-wal"),
        ("nodedb-wal", "nodedb-wal"),
        ("RocksDB", "rocksdb"),
        ("SQLite", "sqlite"),
    ];
    const DURABLE: Names = &[
        ("1 producer", "durable-1-producer"),
        ("16 producers", "durable-16-producers"),
        ("64 producers", "durable-64-producers"),
        ("Batches of 100", "durable-batches"),
        ("Bulk load", "bulk-load"),
    ];
    const LATENCY: Names =
        &[DURABLE[0], DURABLE[1], DURABLE[2], DURABLE[3], ("Batches at half load", "open-loop-50-percent")];
    const RECYCLING: Names = &[
        ("stratalog", "stratalog-recycling"),
        ("okaywal", "okaywal-recycling"),
        ("raft-engine", "raft-engine-recycling"),
    ];
    const UNSYNCED: Names =
        &[("stratalog", LOG), ("raft-engine", "raft-engine"), ("RocksDB", "rocksdb"), ("SQLite", "sqlite")];
    const BUFFERED: Names = &[("Single records", "buffered"), ("Batches of 100", "buffered-batches")];
    const QUEUES: Names = &[
        ("100 records of 2 KiB", "queue-100-purge-8"),
        ("100 records of 100 bytes", "queue-100-purge-32"),
        ("1 record of 100 bytes", "queue-1-purge-1024"),
    ];
    vec![
        Table::new("durable", RUNS, "Records/s", DURABLE)
            .each(GROWING, rate)
            .column("Ratio", BEST)
            .column("Bare disk", rate("baseline-new-blocks")),
        Table::new("durable-latency", RUNS, "p50 / p99 / p99.9, ms", LATENCY)
            .each(GROWING, |engine| Medians(engine, &[P50Micros, P99Micros, P999Micros])),
        Table::new("recycling", &["recycling"], "Records/s", &DURABLE[2..4])
            .each(RECYCLING, rate)
            .column("Ratio", RatioToBest("stratalog-recycling"))
            .column("Bare disk", rate("baseline")),
        Table::new("buffered", &["buffered"], "Records/s", BUFFERED)
            .each(UNSYNCED, rate)
            .column("Ratio", BEST),
        Table::new("buffered-latency", &["buffered"], "p50 / p99 / p99.9, ms", BUFFERED)
            .each(UNSYNCED, |engine| Medians(engine, &[P50Micros, P99Micros, P999Micros])),
        Table::new("queues", &["queues"], "Records/s", QUEUES)
            .each(&[("stratalog", LOG), ("mrecordlog, default", "mrecordlog")], rate)
            .column("Ratio", RatioTo("mrecordlog"))
            .column("mrecordlog, delayed", rate("mrecordlog-delayed"))
            .column("Ratio", RatioTo("mrecordlog-delayed")),
    ]
}

const READERS: Names = &[
    ("stratalog", LOG),
    ("okaywal", "okaywal"),
    ("raft-engine", "raft-engine"),
    ("open-wal", "open-wal"),
    ("RocksDB", "rocksdb"),
    ("SQLite", "sqlite"),
];

fn reads() -> Vec<Table> {
    const READS: Names = &[
        ("Replay, cached", "sequential-read"),
        ("Replay, cold", "cold-replay"),
        ("Random reads, cached", "random-read"),
    ];
    const STREAM: Names =
        &[("The read alone", "cold-stream-read"), ("Opening and reading", "cold-open-and-stream-read")];
    const POSITIONED: Names = &[READS[0], READS[1], ("One stream of 400, cold", "cold-stream-read")];
    vec![
        Table::new("reads", &["reads"], "Records/s", READS).each(READERS, rate).column("Ratio", BEST),
        Table::new("stream-reads", &["stream-reads"], "Milliseconds", STREAM)
            .each(&[("stratalog", LOG), ("raft-engine", "raft-engine"), ("RocksDB", "rocksdb")], |engine| {
                Medians(engine, &[P50Micros])
            })
            .column("Ratio", BEST),
        Table::new("positioned", &["positioned"], "Records/s", POSITIONED)
            .each(&[("Mapped", LOG), ("Positioned", "stratalog-positioned")], rate)
            .column("Ratio, for the map", RatioTo("stratalog-positioned")),
    ]
}

fn recovery() -> Vec<Table> {
    const RECOVERY: Names = &[
        ("128 MiB, cached", "recovery-128-mib"),
        ("1 GiB, cached", "recovery-1024-mib"),
        ("128 MiB, cold", "recovery-128-mib-cold"),
        ("1 GiB, cold", "recovery-1024-mib-cold"),
        ("128 to 192 MiB, buffered, cached", "recovery-buffered"),
        ("128 MiB, after a clean close", "open"),
    ];
    const RECYCLED: Names = &[("Cached", "recovery-recycled"), ("Cold", "recovery-recycled-cold")];
    vec![
        Table::new("recovery", &["recovery", "buffered"], "Milliseconds", RECOVERY)
            .each(READERS, Millis)
            .column("Ratio", BEST),
        Table::new("recycled-recovery", &["recovery"], "Milliseconds", RECYCLED)
            .each(&[("stratalog", LOG), ("`recycle(false)`", "stratalog-no-recycling")], Millis)
            .column("Ratio", RatioTo("stratalog-no-recycling")),
    ]
}

fn servers() -> Vec<Table> {
    const SERVERS: Names = &[
        ("stratalog", LOG),
        ("Through Chroma's API", "stratalog-chroma"),
        ("Empty service", "empty"),
        ("Redis", "redis"),
    ];
    const SERVICE: Names = &[
        ("One producer", "one-producer"),
        ("64 producers, one shared client", "shared-client"),
        ("64 producers, separate clients", "separate-clients"),
        ("Batches of 100", "batches"),
        ("Reads of 1,000", "read"),
    ];
    const NETWORK: Names = &[
        ("10,000 at 2 ms", "10000-at-2-ms"),
        ("1,000 at 20 ms", "1000-at-20-ms"),
        ("1 at 20 ms", "1-at-20-ms"),
    ];
    const POSTGRES: Names = &[
        ("A plain outbox table", "outbox"),
        ("Directly", "direct"),
        ("The same, with a consumer", "direct-consumer"),
        ("Behind the service", "service"),
        ("The same, with a consumer", "service-consumer"),
        ("Chroma's `PushLogs`, 200 collections", "push"),
        ("The native client, 200 of Chroma's collections", "service-by-id"),
        ("Batches of 10, consumer on a second replica", "second-replica"),
        ("16 producers, one tenant, with a consumer", "one-tenant"),
        ("The same, behind the service", "one-tenant-service"),
        ("One producer, one tenant", "one-producer"),
        ("16 producers of 100 records, 100 tenants", "batches"),
        ("Two producers, 20 tenants, database 4 ms away", "distant"),
        ("The same through `PushLogs`", "distant-push"),
        ("A light load on 10,000 tenants, consumer on a second replica", "poll"),
    ];
    vec![
        Table::new("service", &["service"], "Records/s", SERVICE)
            .each(SERVERS, rate)
            .column("Ratio", BEST)
            .column("Our memory, MiB", Medians(LOG, &[ServerMemoryMib]))
            .column("Redis's", Medians("redis", &[ServerMemoryMib])),
        Table::new("network", &["network"], "Tenants and round trip", NETWORK)
            .each(&[("Start, s", LOG), ("Redis", "redis")], |engine| Medians(engine, &[Seconds]))
            .each(&[("Delay, ms", LOG), ("Redis", "redis")], |engine| Medians(engine, &[DeliveryP50Micros])),
        Table::new("postgres", &["postgres"], "Workload", POSTGRES)
            .column("Records/s", rate("postgres"))
            .column("Share, %", Medians("postgres", &[ConsumedPercent]))
            .column("Median delay, ms", Medians("postgres", &[DeliveryP50Micros])),
    ]
}

fn feeds() -> Vec<Table> {
    const STORES: Names = &[
        ("Ten single records for each tenant, against direct writes", "ten"),
        ("One record for each of three times as many", "one"),
        ("The same, with a model whose calls take 50 ms", "embed"),
        ("The delay of a lone record, against a direct write", "light"),
        ("A backlog, against a bulk load", "backlog"),
        ("`search` in 24,000 rows, against the database's query", "search"),
    ];
    const INTERFACES: Names = &[
        ("`cat` of 10,000 collections through the service, against the directory", "cat"),
        ("The same if each tenant has appended one batch", "cat_batches"),
        ("The same if the records are in a random order", "cat_random"),
        ("`cat --fields id` through the service, against the directory", "cat_ids"),
        ("`migrate` of 2,000 collections, against `snapshot`", "migrate"),
        ("`ingest` of a million narrow rows of Parquet, against `append_columns`", "parquet"),
        ("`ingest` of 64 tenants through the service, against `append_async`", "ingest"),
        ("`append_async` from 64 tasks, against `append` from 64 threads", "tasks"),
        ("`to_arrow` of 20,000 records, against reading Parquet", "arrow"),
        ("The same through the service", "remote_arrow"),
    ];
    vec![
        Table::new("stores", &["stores"], "Ratio", STORES)
            .column("SQLite", Of("-sqlite-384", &BEST))
            .column("pgvector", Of("-pgvector-384", &BEST))
            .column("LanceDB", Of("-lancedb-384", &BEST))
            .column("Chroma", Of("-chroma-384", &BEST)),
        Table::new("interfaces", &["interfaces"], "Operation", INTERFACES).column("Ratio", BEST),
    ]
}

fn rows() -> Vec<Table> {
    const ROWS: Names = &[
        ("`rows`, against a table of the current rows in SQLite", "rows"),
        ("`cat --rows`, against `cat`", "rows_cli"),
        ("`replace` without changes, against LangChain's `index`", "unchanged"),
        ("`replace` that changes a tenth, against `delete` and `append`", "replace"),
        ("`ingest --replace`, against `delete` and `ingest`", "replace_cli"),
        ("`squash`, against moving the rows to another collection", "squash"),
        ("The command `squash`, against `cat --rows`, `delete` and `ingest`", "squash_cli"),
    ];
    const FILTERS: Names = &[
        ("`where` passes all of 1,000 rows", "where-100-small"),
        ("10% of them", "where-10-small"),
        ("0.1% of them", "where-0.1-small"),
        ("`where` passes all of 24,000 rows", "where-100-large"),
        ("10% of them", "where-10-large"),
        ("0.1% of them", "where-0.1-large"),
        ("`get` of 10 rows among 24,000", "get-10"),
        ("1,000 of them", "get-1000"),
    ];
    vec![
        Table::new("rows", &["rows"], "Ratio", ROWS)
            .column("1,000 rows", Of("-small", &BEST))
            .column("20,000 rows", Of("-large", &BEST)),
        Table::new("filters", &["filters"], "Ratio", FILTERS)
            .column("SQLite", Of("-sqlite", &BEST))
            .column("pgvector", Of("-pgvector", &BEST))
            .column("LanceDB", Of("-lancedb", &BEST))
            .column("Chroma", Of("-chroma", &BEST)),
    ]
}

fn chroma() -> Vec<Table> {
    const EMBEDDED: Names = &[
        ("Single adds, rate", "Single adds, until applied (records/s)"),
        ("Their acknowledgement, p50", "Acknowledgement of a single add, p50 (ms)"),
        ("Their acknowledgement, p99", "Acknowledgement of a single add, p99 (ms)"),
        ("Batches of 100, rate", "Batches of 100, until applied (records/s)"),
        ("Import in batches of 100, rate", "Import in batches of 100, until applied (records/s)"),
        ("Import in batches of 1,000, rate", "Import in batches of 1000, until applied (records/s)"),
        ("Query, p50", "Query, p50 (ms)"),
        ("An add and then a query, p50", "Add, then query, p50 (ms)"),
    ];
    const SERVER: Names = &[
        EMBEDDED[0],
        ("The same from eight processes", "Single adds from eight processes, until applied (records/s)"),
        EMBEDDED[3],
        EMBEDDED[6],
        ("Slowest query during an import", "Worst query during the import (ms)"),
    ];
    const DISK: Names = &[("After the load", "After the load (MiB)"), ("After a week", "After a week (MiB)")];
    const PLUGIN: Names = &[
        ("Single submits", "single submits, 384 dimensions (records/s)"),
        ("Batches of 100", "batches of 100, 384 dimensions (records/s)"),
        ("Backfill of 40,000 records", "backfill of 40,000 (records/s)"),
        ("`collection.add`, batches of 100", "collection.add, batches of 100 (records/s)"),
        ("Disk space", "disk space per record (bytes)"),
    ];
    vec![
        Table::new("chroma-embedded", &["chroma-embedded"], "Embedded client", EMBEDDED)
            .column("Ratio", BEST),
        Table::new("chroma-server", &["chroma-server"], "Server", SERVER).column("Ratio", BEST),
        Table::new("chroma-disk", &["chroma-disk"], "MiB", DISK)
            .each(&[("Cache and log", LOG), ("Stock", "peer")], |engine| Medians(engine, &[Amount]))
            .column("Ratio", BEST),
        Table::new("chroma-plugin", &["chroma-plugin"], "Plug-in", PLUGIN).column("Ratio", BEST),
    ]
}
