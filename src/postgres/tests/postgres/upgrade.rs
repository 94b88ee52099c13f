//! Schema migrations, outdated processes and database privileges.

use std::thread;
use std::time::Duration;

use stratalog::ingest::{Producer, SubmitOptions};
use stratalog::{LogOffset, ProducerId, Retention, SeqId};

use crate::support::{
    collection, connect_with_deadline, direct_address as address, open, options, psql, record, record_ids,
    schema, sql,
};

/// Creates a shard as version 1 did. `log` holds the SQL values of its row in the `log` table.
pub(crate) fn create_version_1(address: &str, schema: &str, log: &str) {
    let ddl = include_str!("../data/schema-1.sql");
    sql(
        address,
        &format!(
            "create schema {schema}; set local search_path = {schema}; {ddl} insert into log values ({log})"
        ),
    );
}

/// Returns the statement with which version 1 appends a record to collection 1, as producer 7.
fn version_1_append(id: &str, sequence: i64) -> String {
    let mut payload = Vec::new();
    record(id).encode_into(&mut payload).unwrap();
    let length = (payload.len() as u32).to_le_bytes();
    let crc = crc32fast::hash(&[&length[..], &payload].concat()).to_le_bytes();
    let hex = [&length[..], &crc, &payload].concat().iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>();
    let (target, producer, size) = (collection(1), ProducerId::from_u128(7), hex.len());
    format!(
        "select append('{target}', gen_random_uuid(), 1, '\\x{}', '{{{size}}}', '{{1}}', '{{{producer}}}', \
         '{{{}}}', '{{null}}', '{{{size}}}', '{{1}}') from locked('{target}');",
        hex.concat(),
        i64::MIN + sequence
    )
}

fn version_1_with_data() -> String {
    let (schema, id) = (schema(), collection(1));
    create_version_1(&address(), &schema, &format!("1, '{0}', '', '', '{0}'", collection(99)));
    let appends: String =
        ["a", "b", "c", "d"].iter().zip(1..).map(|(id, n)| version_1_append(id, n)).collect();
    let script = format!(
        "set local search_path = {schema}; {appends}
        select advance('{id}', gen_random_uuid(), 1, 'reader', 2);
        select purge('{id}', 1); select fork('{id}', '{}', gen_random_uuid(), 1, 3)",
        collection(2)
    );
    sql(&address(), &script);
    schema
}

/// Lists the definitions of everything in a schema.
fn definitions(schema: &str) -> String {
    let query = format!(
        "select concat_ws(' ', relname, reloptions, relacl, attnum, format_type(atttypid, null), attnotnull,
            attstorage, pg_get_expr(adbin, adrelid), pg_get_viewdef(c.oid),
            coalesce(pg_get_indexdef(c.oid), attname))
        from pg_class c join pg_attribute on attrelid = c.oid
            left join pg_attrdef on adrelid = c.oid and adnum = attnum
        where relnamespace = '{schema}'::regnamespace and attnum > 0
        union select pg_get_functiondef(oid) from pg_proc where pronamespace = '{schema}'::regnamespace
        order by 1"
    );
    sql(&address(), &query).replace(schema, "")
}

/// Returns the contents of the tables.
fn contents(schema: &str) -> String {
    let tables = ["collections", "batches", "cursors", "requests"];
    sql(
        &address(),
        &(tables.map(|table| format!("select t::text from {schema}.{table} t")).join(" union ")
            + " order by 1"),
    )
}

#[test]
fn concurrent_upgrades_preserve_data_and_match_a_new_schema() {
    let (old, new) = (version_1_with_data(), schema());
    let [ingest, ..] =
        thread::scope(|scope| [(); 4].map(|()| scope.spawn(|| open(&old))).map(|task| task.join().unwrap()));
    open(&new);
    assert_eq!(definitions(&old), definitions(&new));

    let read = |n, from| record_ids(&ingest.read_log(collection(n), LogOffset(from), 9, 1 << 20).unwrap());
    assert_eq!(ingest.status().unwrap().log_id, collection(99).to_string());
    assert_eq!(ingest.log_offsets(collection(1)).unwrap(), LogOffset(2)..LogOffset(5));
    assert_eq!([read(1, 2).concat(), read(2, 3).concat()], ["bcd", "cd"]);
    assert!(ingest.collection(collection(2)).unwrap().is_fork);
    assert_eq!(ingest.backlog(collection(1), "reader").unwrap(), 2);
    let retry = SubmitOptions::new().producer(ProducerId::from_u128(7), 4);
    assert_eq!(ingest.submit_with(collection(1), &[record("d")], &retry).unwrap().first_seq_id, SeqId(4));
    assert_eq!(ingest.submit_embedding(collection(1), &record("e")).unwrap(), SeqId(5));
    assert_eq!(ingest.apply_retention(&Retention::new().max_stream_bytes(1), None).unwrap(), 1);
    crate::retention::assert_sizes_are_exact(&old);
}

#[test]
fn version_1_statements_fail_after_an_upgrade() {
    let (schema, id, new) = (version_1_with_data(), collection(1), collection(3));
    let request = format!("'{id}', gen_random_uuid(), 1");
    let statements = [
        version_1_append("e", 5),
        format!("select advance({request}, 'reader', 3)"),
        format!("select roll_back({request}, 'reader', 1)"),
        format!("select drop_cursor({request}, 'reader')"),
        format!("select delete_all({request})"),
        format!("select result, held_by from purge('{id}', 2)"),
        format!("select free('{id}', 1000)"),
        format!("select fork('{id}', '{new}', gen_random_uuid(), 1, 1)"),
        format!("select continue_at('{new}', 9)"),
        format!(
            "insert into collections values ('{new}') on conflict (id) do update set next = excluded.next"
        ),
        "delete from calls".to_owned(),
    ];
    let succeeds = |statement: &String| {
        let script = format!("begin; set local search_path = {schema}; {statement}; rollback");
        psql(&address()).args(["-c", &script]).output().unwrap().status.success()
    };
    assert!(statements.iter().all(succeeds));
    open(&schema);
    assert_eq!(statements.into_iter().find(succeeds), None);
    let identity = sql(&address(), &format!("select version, id, name, databases from {schema}.log"));
    assert_eq!(identity, format!("2|{}||", collection(0)));
}

#[test]
fn upgrades_pending_shards_and_shards_without_ids() {
    for is_pending in [false, true] {
        let (a, b, id) = (schema(), schema(), collection(1 ^ 2));
        create_version_1(&address(), &a, &format!("1, '{id}', 'a', 'a b', '{}'", collection(1)));
        create_version_1(&address(), &b, &format!("1, '{id}', 'b', 'a b', '{}'", collection(2)));
        if is_pending {
            sql(&address(), &format!("update {b}.log set version = 0, id = shard_id"));
        } else {
            sql(&address(), &format!("alter table {a}.log drop shard_id; alter table {b}.log drop shard_id"));
        }
        let connect =
            |b: &str| options("unused").connect(&format!("a={0}?schema={a} b={0}?schema={b}", address()));
        assert!(connect(&schema()).unwrap_err().to_string().contains("holds no log"));
        assert_eq!(sql(&address(), &format!("select version from {a}.log")), "1");
        assert_eq!(connect(&b).unwrap().status().unwrap().log_id, id.to_string());
    }
}

#[test]
fn open_handle_stops_writing_when_the_version_rises() {
    let (schema, id) = (schema(), collection(1));
    let ingest = options(&schema).connect(&address()).unwrap();
    ingest.submit_embeddings(id, &[record("a"), record("b")]).unwrap();
    ingest.advance_cursor(id, "reader", SeqId(1)).unwrap();
    let monitor = connect_with_deadline(&schema, &crate::support::address(), Duration::from_secs(5));
    let before = contents(&schema);
    sql(&address(), &format!("update {schema}.shard set version = 3"));
    let results = [
        ingest.submit_embedding(id, &record("c")).map(drop),
        ingest.advance_cursor(id, "reader", SeqId(2)).map(drop),
        ingest.rollback_cursor(id, "reader", SeqId(0)).map(drop),
        ingest.drop_cursor(id, "reader").map(drop),
        ingest.purge_log(id).map(drop),
        ingest.fork_log(id, collection(2), LogOffset(1)).map(drop),
        ingest.continue_log(collection(3), LogOffset(9)),
        ingest.name_collection("name").map(drop),
        ingest.delete_log(id),
        ingest.reset(),
    ];
    for result in results {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("schema version 3"), "{error}");
    }
    monitor.check_ready().unwrap_err();
    assert_eq!(contents(&schema), before);
}

/// Creates a role without privileges and returns its name and address.
fn create_role() -> (String, String) {
    let role = schema();
    sql(&address(), &format!("create role {role} login"));
    let url = address().replace("postgres@", &format!("{role}@"));
    (role, url)
}

#[test]
fn schema_owner_can_create_a_log() {
    let (role, url) = create_role();
    let error = options(&role).connect(&url).unwrap_err().to_string();
    assert!(error.contains("permission denied") && error.contains("owner"), "{error}");
    sql(&address(), &format!("create schema {role} authorization {role}"));
    options(&role).connect(&url).unwrap().submit_embedding(collection(1), &record("a")).unwrap();
}

#[test]
fn table_privileges_suffice_and_survive_an_upgrade() {
    let ((role, url), schema) = (create_role(), version_1_with_data());
    let connect = || options(&schema).connect(&url);
    assert!(connect().unwrap_err().to_string().contains("grant usage"));
    let grants = format!(
        "grant usage on schema {schema} to {role};
        grant select, insert, update, delete on all tables in schema {schema} to {role}"
    );
    sql(&address(), &grants);
    assert!(connect().unwrap_err().to_string().contains("schema's owner"));
    open(&schema);
    let ingest = connect().unwrap();
    let id = ingest.name_collection("copy").unwrap();
    ingest.fork_log(collection(1), id, LogOffset(2)).unwrap();
    let seq_id = ingest.submit_embedding(id, &record("e")).unwrap();
    ingest.advance_cursor(id, "reader", seq_id).unwrap();
    assert_eq!(ingest.apply_retention(&Retention::new().max_log_bytes(1), None).unwrap(), 4);
    ingest.status().unwrap();
    ingest.reset().unwrap();
    ingest.reclaim().unwrap();
}

#[test]
fn schema_names_are_validated() {
    for name in ["", &"x".repeat(64), &"é".repeat(32), "a\0b", "pg_temp", "$user", "information_schema"] {
        let error = options(name).connect(&address()).unwrap_err().to_string();
        assert!(error.contains("invalid schema name"), "{name}: {error}");
    }
    open(&format!("{:x<63}", schema()));
}

#[test]
fn missing_log_is_an_error_without_create() {
    let schema = schema();
    let connect = || options(&schema).create(false).connect(&address());
    assert!(connect().unwrap_err().to_string().contains("no log in schema"));
    assert_eq!(sql(&address(), &format!("select to_regnamespace('{schema}')")), "");
    open(&schema);
    connect().unwrap();
}

#[test]
fn old_log_is_not_upgraded_without_create() {
    let schema = version_1_with_data();
    let error = options(&schema).create(false).connect(&address()).unwrap_err().to_string();
    assert!(error.contains("schema version 1"), "{error}");
    sql(&address(), &format!("set local search_path = {schema}; {}", version_1_append("e", 5)));
}
