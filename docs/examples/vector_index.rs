//! A vector index that a feed keeps equal to the log, built on [USearch](https://docs.rs/usearch).
//!
//! Producers only append. The feed applies their records to an HNSW graph for each collection, which is flushed to a file from
//! time to time, together with its position. A crash takes a graph back to its last flush, and the feed then delivers the
//! later records again. A second cursor keeps those in the log. All others are purged, so the log stays small.
//!
//! The example indexes 1,000 Debian packages and searches for similar ones. Give it a directory, kill it at
//! any time and run it again: it resumes, and prints the same answers. USearch needs a C++ compiler.
//! In a clone of the repository, run:
//!
//! ```sh
//! cargo run -p stratalog-examples --features vectors --bin vector_index [DIRECTORY]
//! ```

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::ingest::{
    Changes, Embedding, FeedOptions, Ingest, LogRecord, Metadata, Operation, Row, Store, StoreResult,
    StoredCollection, parse_line,
};
use stratalog::storage::{Access, DiskStorage, Storage};
use stratalog::{PermanentError, SeqId, StreamId};
use usearch::{IndexOptions, MetricKind, ScalarKind};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/debian-packages-minilm-1000.jsonl.gz");
/// HNSW is randomized, so a replay builds a different graph. A wide search hides the difference.
const SEARCH_WIDTH: usize = 512;
/// The name of the feed's cursor.
pub const FEED: &str = "vector-index";

fn main() -> StoreResult {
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
    let index = VectorIndex::open(&ingest, files, 384, 300)?;
    let feed = ingest.feed(Arc::clone(&index), FeedOptions::new(FEED).purge(true))?;

    // The producer resumes too: the collection's end tells it how many records it has already appended.
    let packages = ingest.collection("packages");
    let appended = packages.log_offsets()?.end.previous().0 as usize;
    for batch in records[appended..].chunks(50) {
        eprintln!("appended up to record {}", packages.append(batch)?.first_log_offset.0 + 49);
    }

    // Indexing is asynchronous. To read your own writes, wait for it.
    feed.wait_for("packages", packages.stats()?.last_seq_id, None)?;
    for record in records.iter().step_by(250) {
        let Some(Embedding::F32(query)) = &record.embedding else { continue };
        println!("{} is similar to {:?}", record.id, index.search("packages", query, 4)?);
    }

    // The next start then has nothing to replay.
    index.flush()?;
    packages.purge_consumed()?;
    Ok(ingest.close()?)
}

/// A searchable copy of each collection.
pub struct VectorIndex {
    graphs: Mutex<HashMap<StreamId, Graph>>,
    ingest: Ingest,
    files: Arc<dyn Storage>,
    dimensions: usize,
    flush_every: usize,
}

impl VectorIndex {
    /// Loads the graphs that are in `files`, and flushes each again after every `flush_every` changes.
    pub fn open(
        ingest: &Ingest,
        files: Arc<dyn Storage>,
        dimensions: usize,
        flush_every: usize,
    ) -> StoreResult<Arc<VectorIndex>> {
        // A process that was killed during a flush can leave a file that a power cut would still take back.
        files.sync_directory()?;
        let mut graphs = HashMap::new();
        for entry in files.list()? {
            if let Ok(collection) = entry.name.parse() {
                graphs.insert(collection, Graph::load(&*files, &entry.name, dimensions)?);
            }
        }
        let index = VectorIndex {
            graphs: Mutex::new(graphs),
            ingest: ingest.clone(),
            files,
            dimensions,
            flush_every,
        };
        ingest.open_flush_cursor(FEED, &index.positions()?)?;
        Ok(Arc::new(index))
    }

    /// Flushes every graph that has changed. A server would call this on a timer, so that quiet collections can be purged too.
    pub fn flush(&self) -> StoreResult {
        for (collection, graph) in self.graphs.lock().iter_mut() {
            if graph.unflushed_changes > 0 {
                self.flush_graph(*collection, graph)?;
            }
        }
        Ok(())
    }

    fn flush_graph(&self, collection: StreamId, graph: &mut Graph) -> StoreResult {
        graph.save(&*self.files, &collection.to_string())?;
        // Only now may the log purge the records that the graph reflects.
        self.ingest.move_flush_cursor(FEED, collection, graph.position.as_deref())?;
        graph.unflushed_changes = 0;
        Ok(())
    }

    /// Returns the IDs of the `count` nearest vectors, nearest first. The search is approximate: it can miss
    /// a vector, especially after many updates and deletions have worn down the graph.
    pub fn search(&self, collection: &str, query: &[f32], count: usize) -> StoreResult<Vec<String>> {
        self.find(collection, |vectors| Ok(vectors.search(query, count)?.keys))
    }

    /// Like [`search`](Self::search), but compares the query with every vector.
    pub fn search_exact(&self, collection: &str, query: &[f32], count: usize) -> StoreResult<Vec<String>> {
        self.find(collection, |vectors| Ok(vectors.exact_search(query, count)?.keys))
    }

    fn find(
        &self,
        collection: &str,
        search: impl Fn(&usearch::Index) -> StoreResult<Vec<u64>>,
    ) -> StoreResult<Vec<String>> {
        let graphs = self.graphs.lock();
        let Some(graph) = graphs.get(&StreamId::named(collection)) else { return Ok(Vec::new()) };
        Ok(search(&graph.vectors)?.iter().map(|key| graph.ids[key].clone()).collect())
    }
}

impl Store for VectorIndex {
    fn check(&self, LogRecord { record, .. }: &LogRecord) -> StoreResult {
        let dimensions = self.dimensions;
        let is_wrong = record.embedding().is_some_and(|embedding| embedding.dimensions() != dimensions);
        if is_wrong && record.operation() != Operation::Delete {
            // Retrying cannot help, so the collection stops. `FeedOptions::dead_letters` would skip the record.
            return Err(PermanentError::new(format!("{}: expected {dimensions} floats", record.id())).into());
        }
        Ok(())
    }

    fn positions(&self) -> StoreResult<HashMap<StreamId, String>> {
        Ok(self.graphs.lock().iter().filter_map(|(id, graph)| Some((*id, graph.position.clone()?))).collect())
    }

    fn open(
        &self,
        collection: StreamId,
        work: impl FnOnce(&mut dyn StoredCollection) -> StoreResult,
    ) -> StoreResult {
        let mut graphs = self.graphs.lock();
        let graph = match graphs.entry(collection) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Graph::new(self.dimensions)?),
        };
        work(graph)?;
        if graph.unflushed_changes >= self.flush_every {
            self.flush_graph(collection, graph)?;
        }
        Ok(())
    }
}

/// The rows of one collection.
struct Graph {
    /// USearch identifies vectors by number. Each one's key is the SeqId of its row.
    vectors: usearch::Index,
    /// The key of each row. A row without an embedding has no vector.
    keys: HashMap<String, u64>,
    ids: HashMap<u64, String>,
    position: Option<String>,
    unflushed_changes: usize,
}

impl StoredCollection for Graph {
    fn position(&mut self) -> StoreResult<Option<String>> {
        Ok(self.position.clone())
    }

    fn read(&mut self, ids: &[&str]) -> StoreResult<Vec<Row>> {
        ids.iter().filter_map(|id| self.row(id).transpose()).collect()
    }

    fn write(&mut self, changes: Changes, position: &str) -> StoreResult {
        // Records that change no row still fill the log, so a new position counts as a change.
        let count = (changes.deletes.len() + changes.upserts.len()).max(1);
        self.unflushed_changes = self.unflushed_changes.saturating_add(count);
        changes.deletes.iter().try_for_each(|id| self.remove(id))?;
        changes.upserts.into_iter().try_for_each(|row| self.upsert(row))?;
        self.position = Some(position.to_owned());
        Ok(())
    }

    fn erase(&mut self) -> StoreResult {
        // An erasure must be flushed at once.
        *self = Graph { unflushed_changes: usize::MAX, ..Graph::new(self.vectors.dimensions())? };
        Ok(())
    }
}

impl Graph {
    fn new(dimensions: usize) -> StoreResult<Graph> {
        let metric = MetricKind::Cos;
        let quantization = ScalarKind::F32;
        let options = IndexOptions {
            dimensions,
            metric,
            quantization,
            expansion_search: SEARCH_WIDTH,
            ..<_>::default()
        };
        let vectors = usearch::Index::new(&options)?;
        Ok(Graph { vectors, keys: HashMap::new(), ids: HashMap::new(), position: None, unflushed_changes: 0 })
    }

    /// Returns a row with the fields that this index keeps.
    fn row(&self, id: &str) -> StoreResult<Option<Row>> {
        let Some(&key) = self.keys.get(id) else { return Ok(None) };
        let mut vector = vec![0.0_f32; self.vectors.dimensions()];
        let has_vector = self.vectors.get(key, &mut vector)? > 0;
        Ok(Some(Row {
            id: id.to_owned(),
            seq_id: SeqId(key),
            embedding: has_vector.then_some(Embedding::F32(vector)),
            document: None,
            uri: None,
            metadata: Metadata::new(),
        }))
    }

    fn upsert(&mut self, Row { id, seq_id: SeqId(key), embedding, .. }: Row) -> StoreResult {
        // The old row is removed afterwards, so that a retry still finds it if this fails.
        if let Some(embedding) = embedding {
            if self.vectors.size() == self.vectors.capacity() {
                self.vectors.reserve(2 * self.vectors.size() + 64)?;
            }
            self.vectors.add(key, &embedding.to_vec())?;
        }
        self.remove(&id)?;
        self.keys.insert(id.clone(), key);
        self.ids.insert(key, id);
        Ok(())
    }

    fn remove(&mut self, id: &str) -> StoreResult {
        if let Some(key) = self.keys.remove(id) {
            self.ids.remove(&key);
            self.vectors.remove(key)?;
        }
        Ok(())
    }

    /// Atomically replaces the graph's file, which holds the position and the IDs as JSON, followed by the vectors.
    fn save(&self, files: &dyn Storage, name: &str) -> StoreResult {
        let mut bytes = serde_json::to_vec(&(&self.position, &self.keys))?;
        let header = bytes.len();
        bytes.resize(header + self.vectors.serialized_length(), 0);
        self.vectors.save_to_buffer(&mut bytes[header..])?;

        let file = files.create("index.tmp", bytes.len() as u64)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        files.rename("index.tmp", name)?;
        files.sync_directory()?;
        Ok(())
    }

    fn load(files: &dyn Storage, name: &str, dimensions: usize) -> StoreResult<Graph> {
        let file = files.open(name, Access::Read)?;
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(&mut bytes, 0)?;
        let mut values = serde_json::Deserializer::from_slice(&bytes).into_iter();
        let (position, keys): (_, HashMap<String, u64>) =
            values.next().ok_or("the index file is empty")??;

        let empty = Graph::new(dimensions)?;
        empty.vectors.load_from_buffer(&bytes[values.byte_offset()..])?;
        empty.vectors.change_expansion_search(SEARCH_WIDTH);
        let ids = keys.iter().map(|(id, key)| (*key, id.clone())).collect();
        Ok(Graph { keys, ids, position, ..empty })
    }
}
