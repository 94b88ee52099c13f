//! A vector index that a subscription keeps up to date, built on [USearch](https://docs.rs/usearch).
//!
//! Producers only append to a collection. The subscription applies their records to an HNSW graph in memory.
//! From time to time it saves the graph and advances its cursor, which lets the log purge those records.
//! After a crash, it loads the saved graph and subscribes from the next record. The saved graph is then the only copy of
//! the purged records, so leave out the purge if you may want to build another index.
//!
//! The example indexes 1,000 Debian packages and searches for similar ones. Give it a directory, kill it at
//! any time and run it again: it resumes, and prints the same answers. USearch needs a C++ compiler.
//! In a clone of the repository, run:
//!
//! ```sh
//! cargo run -p stratalog-examples --features vectors --bin vector_index [DIRECTORY]
//! ```

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::ingest::{Embedding, Ingest, LogRecord, Metadata, Row, materialize, parse_line};
use stratalog::storage::{Access, DiskStorage, Storage};
use stratalog::{PermanentError, SeqId, Start, Subscription};
use usearch::{IndexOptions, MetricKind, ScalarKind};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/debian-packages-minilm-1000.jsonl.gz");

fn main() -> Result<()> {
    // This prints the log's events, such as the failures of a consumer.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut records = Vec::new();
    for line in BufReader::new(flate2::read::GzDecoder::new(File::open(SAMPLE)?)).lines() {
        records.push(parse_line(line?.as_bytes())?.record);
    }

    let temporary = tempfile::tempdir()?;
    let directory = std::env::args_os().nth(1).map_or(temporary.path().into(), PathBuf::from);
    let ingest = Ingest::open(directory.join("log"))?;
    let files = Arc::new(DiskStorage::create(directory.join("index"))?);
    let index = VectorIndex::open(&ingest, "packages", files, 384, 300)?;

    // The producer resumes too: the collection's end tells it how many records it has already appended.
    let packages = ingest.collection("packages");
    let appended = packages.log_offsets()?.end.previous().0 as usize;
    for batch in records[appended..].chunks(50) {
        eprintln!("appended up to record {}", packages.append(batch)?.first_log_offset.0 + 49);
    }

    // Indexing is asynchronous. To read your own writes, wait for it.
    index.subscription.wait_for(packages.stats()?.last_seq_id, None)?;
    for record in records.iter().step_by(250) {
        let Some(Embedding::F32(query)) = &record.embedding else { continue };
        println!("{} is similar to {:?}", record.id, index.search(query, 4)?);
    }
    Ok(ingest.close()?)
}

/// A searchable copy of a collection, which follows it for as long as this value is alive.
pub struct VectorIndex {
    /// Reports the progress of indexing, and its errors.
    pub subscription: Subscription,
    state: Arc<Mutex<State>>,
}

impl VectorIndex {
    /// Loads the index from `files`, if it is there, and saves it again after every `save_every` records.
    pub fn open(
        ingest: &Ingest,
        collection: &str,
        files: Arc<dyn Storage>,
        dimensions: usize,
        save_every: u64,
    ) -> Result<VectorIndex> {
        let collection = ingest.collection(collection);
        let state = State::load(&*files, dimensions)?;
        let start = Start::After(state.applied);
        let mut unsaved = 0;
        let state = Arc::new(Mutex::new(state));

        // The cursor keeps unsaved records from being purged. It does not say where to resume, because a
        // crash can leave it behind the saved index.
        let cursor = collection.cursor("vector-index");
        cursor.open()?;

        let shared = Arc::clone(&state);
        let source = collection.clone();
        let subscription = collection.subscribe(start, move |records| {
            let mut state = shared.lock();
            state.apply(records)?;
            unsaved += records.len() as u64;
            if unsaved >= save_every {
                // The order matters: the saved index must not end up behind the cursor.
                state.save(&*files)?;
                cursor.advance(state.applied)?;
                source.purge_consumed()?;
                unsaved = 0;
            }
            Ok(())
        })?;
        Ok(VectorIndex { subscription, state })
    }

    /// Returns the IDs of the `count` nearest vectors, nearest first. The search is approximate: it can miss
    /// a vector, especially after many updates and deletions have worn down the graph.
    pub fn search(&self, query: &[f32], count: usize) -> Result<Vec<String>> {
        let state = self.state.lock();
        Ok(state.graph.search(query, count)?.keys.iter().map(|key| state.ids[key].clone()).collect())
    }

    /// Like [`search`](Self::search), but compares the query with every vector.
    pub fn search_exact(&self, query: &[f32], count: usize) -> Result<Vec<String>> {
        let state = self.state.lock();
        Ok(state.graph.exact_search(query, count)?.keys.iter().map(|key| state.ids[key].clone()).collect())
    }
}

struct State {
    /// USearch identifies vectors by number. Each one's key is the SeqId of its row.
    graph: usearch::Index,
    /// The key of each row. A row without an embedding is not in the graph.
    keys: HashMap<String, u64>,
    ids: HashMap<u64, String>,
    /// The last record that the graph reflects.
    applied: SeqId,
}

impl State {
    /// Applies a batch. If the callback fails, for example to save the index, this receives the same batch again.
    fn apply(&mut self, records: &[LogRecord]) -> Result<()> {
        let dimensions = self.graph.dimensions();
        for LogRecord { record, .. } in records {
            if record.embedding().is_some_and(|embedding| embedding.dimensions() != dimensions) {
                // Retrying cannot help, so stop. `SubscribeOptions::dead_letter` could skip the record.
                return Err(
                    PermanentError::new(format!("{}: expected {dimensions} floats", record.id())).into()
                );
            }
        }
        let mut stored = Vec::new();
        for id in records.iter().map(|entry| entry.record.id()).collect::<HashSet<_>>() {
            stored.extend(self.row(id)?);
        }
        let changes = materialize(records, stored)?;
        changes.deletes.iter().try_for_each(|id| self.remove(id))?;
        changes.upserts.into_iter().try_for_each(|row| self.upsert(row))?;
        self.applied = records.last().map_or(self.applied, |last| last.seq_id);
        Ok(())
    }

    /// Returns a row with the fields that this index keeps.
    fn row(&self, id: &str) -> Result<Option<Row>> {
        let Some(&key) = self.keys.get(id) else { return Ok(None) };
        let mut vector = vec![0.0_f32; self.graph.dimensions()];
        let has_vector = self.graph.get(key, &mut vector)? > 0;
        Ok(Some(Row {
            id: id.to_owned(),
            seq_id: SeqId(key),
            embedding: has_vector.then_some(Embedding::F32(vector)),
            document: None,
            uri: None,
            metadata: Metadata::new(),
        }))
    }

    fn upsert(&mut self, Row { id, seq_id: SeqId(key), embedding, .. }: Row) -> Result<()> {
        // The old row is removed afterwards, so that a retry still finds it if this fails.
        if let Some(embedding) = embedding {
            if self.graph.size() == self.graph.capacity() {
                self.graph.reserve(2 * self.graph.size() + 64)?;
            }
            self.graph.add(key, &embedding.to_vec())?;
        }
        self.remove(&id)?;
        self.keys.insert(id.clone(), key);
        self.ids.insert(key, id);
        Ok(())
    }

    fn remove(&mut self, id: &str) -> Result<()> {
        if let Some(key) = self.keys.remove(id) {
            self.ids.remove(&key);
            self.graph.remove(key)?;
        }
        Ok(())
    }

    /// Atomically replaces the index file, which holds the position and IDs as JSON, followed by the graph.
    fn save(&self, files: &dyn Storage) -> Result<()> {
        let mut bytes = serde_json::to_vec(&(self.applied.0, &self.keys))?;
        let header = bytes.len();
        bytes.resize(header + self.graph.serialized_length(), 0);
        self.graph.save_to_buffer(&mut bytes[header..])?;

        let file = files.create("index.tmp", bytes.len() as u64)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        files.rename("index.tmp", "index")?;
        Ok(files.sync_directory()?)
    }

    fn load(files: &dyn Storage, dimensions: usize) -> Result<State> {
        let metric = MetricKind::Cos;
        let quantization = ScalarKind::F32;
        let graph =
            usearch::Index::new(&IndexOptions { dimensions, metric, quantization, ..<_>::default() })?;
        let (applied, keys): (u64, HashMap<String, u64>) = match files.open("index", Access::Read) {
            Ok(file) => {
                let mut bytes = vec![0; file.size()? as usize];
                file.read_at(&mut bytes, 0)?;
                let mut values = serde_json::Deserializer::from_slice(&bytes).into_iter();
                let header = values.next().ok_or("the index file is empty")??;
                graph.load_from_buffer(&bytes[values.byte_offset()..])?;
                header
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            Err(error) => return Err(error.into()),
        };
        // HNSW is randomized, so a replay builds a different graph. A wide search hides the difference.
        graph.change_expansion_search(512);
        let ids = keys.iter().map(|(id, key)| (*key, id.clone())).collect();
        Ok(State { graph, keys, ids, applied: SeqId(applied) })
    }
}
