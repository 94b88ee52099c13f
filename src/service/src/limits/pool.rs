//! A fair semaphore that counts bytes.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::error::internal;

/// An amount of memory that is handed out in the order of the requests for it.
#[derive(Clone)]
pub(crate) struct Pool {
    own: Share,
    /// The pool that this one is a part of, together with others.
    parent: Option<Share>,
}

#[derive(Clone)]
struct Share {
    semaphore: Arc<Semaphore>,
    capacity: u64,
}

impl Share {
    fn permits(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.min(self.capacity)).unwrap_or(u32::MAX)
    }

    fn try_acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.semaphore).try_acquire_many_owned(self.permits(bytes)).ok()
    }

    async fn acquire(&self, bytes: u64) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.semaphore).acquire_many_owned(self.permits(bytes)).await.map_err(internal)
    }
}

impl Pool {
    pub(super) fn new(capacity: u64) -> Self {
        let capacity = capacity.min(Semaphore::MAX_PERMITS as u64);
        Pool { own: Share { semaphore: Arc::new(Semaphore::new(capacity as usize)), capacity }, parent: None }
    }

    /// Returns a pool whose reservations also count toward this one. A reservation that is larger than the
    /// part is granted when it is the part's only one.
    pub(super) fn part(&self, capacity: u64) -> Self {
        Pool { parent: Some(self.own.clone()), ..Pool::new(capacity) }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.own.capacity
    }

    /// Returns the size of the largest reservation that can be accounted for.
    pub(super) fn max_reservation(&self) -> u64 {
        self.parent.as_ref().unwrap_or(&self.own).capacity
    }

    pub(super) fn reserved(&self) -> u64 {
        self.own.capacity - self.own.semaphore.available_permits() as u64
    }

    /// Reserves memory if it is free and nobody is waiting for it.
    pub(crate) fn try_acquire(&self, bytes: u64) -> Option<Reservation> {
        let own = self.own.try_acquire(bytes)?;
        let parent = match &self.parent {
            Some(parent) => Some(parent.try_acquire(bytes)?),
            None => None,
        };
        Some(Reservation { permits: [Some(own), parent], bytes })
    }

    pub(crate) async fn acquire(&self, bytes: u64) -> Result<Reservation, Status> {
        let own = self.own.acquire(bytes).await?;
        let parent = match &self.parent {
            Some(parent) => Some(parent.acquire(bytes).await?),
            None => None,
        };
        Ok(Reservation { permits: [Some(own), parent], bytes })
    }
}

/// Memory from a [`Pool`], which is returned when dropped.
#[derive(Default)]
pub(crate) struct Reservation {
    permits: [Option<OwnedSemaphorePermit>; 2],
    bytes: u64,
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a reservation from the same pool.
    pub(super) fn merge(&mut self, other: Reservation) {
        self.bytes += other.bytes;
        for (permit, other) in self.permits.iter_mut().zip(other.permits) {
            match (permit.as_mut(), other) {
                (Some(permit), Some(other)) => permit.merge(other),
                (None, other) => *permit = other,
                (Some(_), None) => {}
            }
        }
    }

    /// Returns whatever exceeds `bytes` to the pool.
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        self.bytes = self.bytes.min(bytes);
        for permit in self.permits.iter_mut().flatten() {
            let excess = (permit.num_permits() as u64).saturating_sub(bytes);
            drop(permit.split(excess as usize));
        }
    }
}
