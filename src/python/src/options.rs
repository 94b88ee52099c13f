//! Converts keyword arguments into the library's option types.

use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict};
use stratalog::ingest::{Condition, ConsumerOptions, IngestOptions, SubmitOptions};
use stratalog::{Delivery, Durability, LogOffset, Options, ProducerId, SeqId, Start, SubscribeOptions};
use stratalog_client::ClientOptions;

use crate::callback;
use crate::errors::{invalid_argument, unexpected_value};

/// Parses the options of a local log.
pub(crate) fn for_local(kwargs: &Bound<'_, PyDict>) -> PyResult<IngestOptions> {
    let (mut log, mut ingest) = (Options::new(), IngestOptions::new());
    for (key, value) in kwargs {
        let name: String = key.extract()?;
        match name.as_str() {
            "durability" => log = log.durability(durability(&value)?),
            "segment_bytes" => log = log.segment_bytes(value.extract()?),
            "checkpoint_bytes" => log = log.checkpoint_bytes(value.extract()?),
            "max_batch_records" => log = log.max_batch_records(value.extract()?),
            "max_batch_bytes" => log = log.max_batch_bytes(value.extract()?),
            "max_record_bytes" => log = log.max_record_bytes(value.extract()?),
            "queue_bytes" => log = log.queue_bytes(value.extract()?),
            "max_producers" => log = log.max_producers(value.extract()?),
            "recycle" => log = log.recycle(value.extract()?),
            "purge_on_advance" => {
                ingest = ingest.consumers(ConsumerOptions::new().purge_on_advance(value.extract()?))
            }
            _ => {
                let expected = "durability, segment_bytes, checkpoint_bytes, max_batch_records, \
                    max_batch_bytes, max_record_bytes, queue_bytes, max_producers, recycle or \
                    purge_on_advance";
                return Err(unexpected_value("option", expected, name));
            }
        }
    }
    Ok(ingest.log(log))
}

fn durability(value: &Bound<'_, PyAny>) -> PyResult<Durability> {
    let expected = "\"sync\", \"buffered\", or a sync interval in seconds";
    if value.is_instance_of::<PyBool>() {
        return Err(unexpected_value("durability", expected, value));
    }
    if let Ok(seconds) = value.extract::<f64>() {
        return duration("durability", seconds).map(Durability::SyncEvery);
    }
    match value.extract::<String>().as_deref() {
        Ok("sync") => Ok(Durability::Sync),
        Ok("buffered") => Ok(Durability::Buffered),
        _ => Err(unexpected_value("durability", expected, value)),
    }
}

pub(crate) fn duration(name: &str, seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| unexpected_value(name, "a non-negative number of seconds", seconds))
}

/// Parses the options of a service connection.
pub(crate) fn for_service(kwargs: &Bound<'_, PyDict>) -> PyResult<ClientOptions> {
    let (mut options, mut identity) = (ClientOptions::new(), (None, None));
    for (key, value) in kwargs {
        let name: String = key.extract()?;
        match name.as_str() {
            "deadline" => options = options.deadline(duration("deadline", value.extract()?)?),
            "token" => options = options.token(value.extract::<String>()?),
            "root_certificate" => options = options.root_certificate(value.extract::<Vec<u8>>()?),
            "certificate" => identity.0 = Some(value.extract::<Vec<u8>>()?),
            "key" => identity.1 = Some(value.extract::<Vec<u8>>()?),
            _ => {
                let expected = "deadline, token, root_certificate, certificate or key";
                return Err(unexpected_value("option", expected, name));
            }
        }
    }
    match identity {
        (Some(certificate), Some(key)) => Ok(options.identity(certificate, key)),
        (None, None) => Ok(options),
        _ => Err(invalid_argument("certificate and key must be given together")),
    }
}

/// Parses the options of a PostgreSQL connection.
#[cfg(feature = "postgres")]
pub(crate) fn for_postgres(kwargs: &Bound<'_, PyDict>) -> PyResult<stratalog_postgres::PostgresOptions> {
    let mut options = stratalog_postgres::PostgresOptions::new();
    for (key, value) in kwargs {
        let name: String = key.extract()?;
        options = match name.as_str() {
            "deadline" => options.deadline(duration("deadline", value.extract()?)?),
            "connections" => options.connections(value.extract()?),
            "schema" => options.schema(value.extract::<String>()?),
            "allow_single_node" => options.allow_single_node(value.extract()?),
            _ => {
                return Err(unexpected_value(
                    "option",
                    "deadline, connections, schema or allow_single_node",
                    name,
                ));
            }
        };
    }
    Ok(options)
}

/// Builds submit options from a `(producer ID, sequence)` pair and the first record's required log offset.
pub(crate) fn for_submit(producer: Option<(u128, u64)>, next_offset: Option<u64>) -> SubmitOptions {
    let mut options = SubmitOptions::new();
    if let Some((producer, sequence)) = producer {
        options = options.producer(ProducerId::from_u128(producer), sequence);
    }
    match next_offset {
        Some(next) => options.condition(Condition::NextOffset(LogOffset(next))),
        None => options,
    }
}

/// Parses a start position: an exclusive SeqId, a cursor name, or `None` for new records only.
pub(crate) fn start(value: &Bound<'_, PyAny>) -> PyResult<Start> {
    if value.is_none() {
        return Ok(Start::Now);
    }
    if let Ok(seq_id) = value.extract::<u64>() {
        return Ok(Start::After(SeqId(seq_id)));
    }
    let name: String = value
        .extract()
        .map_err(|_| unexpected_value("start", "a non-negative SeqId, a cursor name or None", value))?;
    Ok(Start::cursor(name))
}

/// Parses the options of a subscription.
pub(crate) fn for_subscription(kwargs: &Bound<'_, PyDict>) -> PyResult<SubscribeOptions> {
    let mut options = SubscribeOptions::new();
    for (key, value) in kwargs {
        let name: String = key.extract()?;
        options = match name.as_str() {
            "start" => options.start(start(&value)?),
            "end" => options.end(value.extract::<Option<u64>>()?.map(SeqId)),
            "id" => match value.extract::<Option<String>>()? {
                Some(id) => options.id(id),
                None => options,
            },
            "inline" if value.extract()? => options.delivery(Delivery::Inline),
            "inline" => options.delivery(Delivery::Threaded),
            "max_batch_records" => options.max_batch_records(value.extract()?),
            "max_batch_bytes" => options.max_batch_bytes(value.extract()?),
            "max_attempts" => options.max_attempts(value.extract::<Option<u32>>()?),
            "initial_backoff" => options.initial_backoff(duration("initial_backoff", value.extract()?)?),
            "max_backoff" => options.max_backoff(duration("max_backoff", value.extract()?)?),
            "linger" => options.linger(duration("linger", value.extract()?)?),
            "dead_letter" => options.dead_letter(callback::dead_letter(value.unbind())),
            "advance_cursor" => options.advance_cursor(value.extract()?),
            _ => {
                let expected = "start, end, id, inline, max_batch_records, max_batch_bytes, max_attempts, \
                    initial_backoff, max_backoff, linger, dead_letter or advance_cursor";
                return Err(unexpected_value("option", expected, name));
            }
        };
    }
    Ok(options)
}
