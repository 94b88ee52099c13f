//! A direct append: where no sync is waited for, the thread that appends stores its batch in the segment. What
//! a group costs besides the copy, a second copy and a hand-over, is most of a small append.

use crate::batch::Batch;
use crate::error::Result;
use crate::format::frame;
use crate::ids::StreamId;
use crate::log::append::active::{Active, Failure};
use crate::log::append::numbers::Stamp;
use crate::log::append::pending::Appended;
use crate::log::append::staging::{WriteState, appended};
use crate::log::append::writer::GroupWriter;
use crate::log::core::LogCore;

impl WriteState {
    /// Commits a batch whose limits and conditions were checked; `None` if it has to go with a group.
    pub(super) fn append_direct(
        &mut self,
        core: &LogCore,
        stream: StreamId,
        batch: &Batch,
        stamp: Stamp,
    ) -> Option<Result<Appended>> {
        let len = batch.frame_bytes();
        let alone = !core.syncs_each_group() && self.is_idle();
        let spot = self.place.spot.filter(|spot| spot.position + len as u64 <= spot.capacity)?;
        if !alone {
            return None;
        }
        self.place.active.as_ref().filter(|active| active.position == spot.position)?;
        let before = self.numbers.streams.find(stream.as_bytes());
        let header = match self.numbers.batch_header(stream, batch, before, stamp) {
            Ok(header) => header,
            Err(error) => return Some(Err(error)),
        };
        self.head.clear();
        let seed = frame::seed(spot.salt, spot.position);
        header.encode_into(batch.table().iter().copied(), seed, &mut self.head);
        let writer = GroupWriter { core };
        let stored = self.place.active.as_mut().map(|active| {
            active.store(core, &self.head, batch.body())?;
            writer.publish(active, header.next_seq())
        })?;
        if let Err(mut failure) = stored {
            failure.error = failure.error.in_directory(|| core.storage().name());
            let staged = self.take_back(core.watermarks.committed(), &failure);
            staged.complete(0, Some(failure.error.clone()));
            return Some(Err(failure.error));
        }
        writer.count(u64::from(header.count), len as u64);
        if let Some(spot) = &mut self.place.spot {
            spot.position += len as u64;
        }
        self.advance(before, stream, &header);
        Some(Ok(appended(&header)))
    }
}

impl Active {
    /// The head last: a follower takes a frame for whole once it stands there.
    fn store(&mut self, core: &LogCore, head: &[u8], body: &[u8]) -> Result<(), Failure> {
        let whole = head.len() + body.len();
        let stored = self
            .put(body, self.position + head.len() as u64, whole)
            .and_then(|()| self.put(head, self.position, whole));
        stored.map_err(|e| self.write_failed(core, e))?;
        self.position += (head.len() + body.len()) as u64;
        Ok(())
    }
}
