//! Expires the deduplication state of idle producers.
//!
//! Every client generates new producer IDs, and the log can track only a limited number of them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use stratalog::SeqId;
use stratalog::ingest::{self, Ingest};

/// A producer that has been idle for this long is assumed never to retry its last batch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The interval between samples of the newest SeqId, which are used to map times to SeqIds.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct IdleProducers {
    /// Samples of the newest SeqId, oldest first.
    samples: VecDeque<(Instant, SeqId)>,
}

impl IdleProducers {
    /// Removes the producers whose last batch is older than [`IDLE_TIMEOUT`].
    pub(super) fn expire(&mut self, ingest: &Ingest, now: Instant) -> ingest::Result<()> {
        if self.samples.back().is_none_or(|(time, _)| now.duration_since(*time) >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, ingest.status()?.newest_seq_id));
        }
        while let Some((_, upto)) =
            self.samples.pop_front_if(|(time, _)| now.duration_since(*time) >= IDLE_TIMEOUT)
        {
            ingest.forget_producers(upto)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use stratalog::ingest::{Ingest, OperationRecord, SubmitOptions};
    use stratalog::{ProducerId, StreamId};

    use super::*;

    #[test]
    fn producer_expires_after_idle_timeout() {
        let ingest = Ingest::ephemeral().unwrap();
        let submit = |producer| {
            let options = SubmitOptions::new().producer(ProducerId::from_u128(producer), 1);
            ingest.submit_with(StreamId::from_u128(1), &[OperationRecord::delete("a")], &options).unwrap();
        };
        let producer_count = || ingest.log().unwrap().stats().producers;
        let (mut idle, start) = (IdleProducers::default(), Instant::now());
        submit(1);
        idle.expire(&ingest, start).unwrap();
        submit(2);
        idle.expire(&ingest, start + IDLE_TIMEOUT - Duration::from_secs(1)).unwrap();
        assert_eq!(producer_count(), 2);
        idle.expire(&ingest, start + IDLE_TIMEOUT).unwrap();
        assert_eq!(producer_count(), 1);
    }
}
