//! The checks with which the server rolls back a write that its callers have given up on.

use stratalog::internal::{Cancellation, Epoch};
use tokio::time::Instant;
use tokio_postgres::error::DbError;
use uuid::Uuid;

use crate::failure::{DEADLINE_EXPIRED, Failure};
use crate::query::{Param, params, to_bigint};

tokio::task_local! {
    /// The cancellation token of the current request. Unset in background tasks.
    pub(crate) static CANCELLATION: Cancellation;
}

/// The conditions under which one attempt to write may commit.
pub(crate) struct CommitCheck {
    pub(crate) deadline: Instant,
    /// In descending order, so that transactions lock the writers in the same order, and a group that spans
    /// two epochs of a writer rejects the older one.
    epochs: Vec<Epoch>,
    tokens: Vec<Cancellation>,
}

impl CommitCheck {
    /// Checks only the deadline.
    pub(crate) fn new(deadline: Instant) -> Self {
        CommitCheck { deadline, epochs: Vec::new(), tokens: Vec::new() }
    }

    /// Checks the expiries of the current request and of `batches`. If the write is fenced, and so has an
    /// `epoch`, also checks that and the epochs of the callers.
    pub(crate) fn for_callers(batches: &[Cancellation], deadline: Instant, epoch: Option<Epoch>) -> Self {
        let batches = batches.iter().filter(|token| !token.is_cancelled()).cloned();
        let tokens: Vec<_> = batches.chain(CANCELLATION.try_with(Cancellation::clone)).collect();
        let expiries = tokens.iter().filter_map(Cancellation::expiry).map(Instant::from_std);
        let callers = tokens.iter().filter_map(Cancellation::epoch).filter(|_| epoch.is_some());
        let mut epochs: Vec<_> = callers.chain(epoch).collect();
        epochs.sort_unstable_by(|a, b| b.cmp(a));
        epochs.dedup();
        CommitCheck { deadline: expiries.fold(deadline, Instant::min), epochs, tokens }
    }

    /// Returns an expression that raises an error unless the write may commit. Its parameters start at
    /// `first`.
    pub(crate) fn sql(&self, first: usize) -> String {
        let epochs = match self.epochs[..] {
            [] => String::new(),
            _ => format!("check_epochs(${}, ${}) and ", first + 1, first + 2),
        };
        // Plain SQL has no way to raise an error, so the expression makes an invalid cast. Its type gives
        // the error an SQLSTATE that no other query causes.
        format!(
            "(case when {epochs}clock_timestamp() < ${first} then '0' \
             else '{DEADLINE_EXPIRED}' end)::interval = '0'"
        )
    }

    /// Returns the parameters of [`sql`](Self::sql), given the deadline on the server's clock.
    pub(crate) fn params(&self, deadline: std::time::SystemTime) -> Vec<Param> {
        let (writers, numbers): (Vec<_>, Vec<_>) =
            self.epochs.iter().map(|epoch| (Uuid::from_u128(epoch.writer), to_bigint(epoch.number))).unzip();
        if writers.is_empty() { params![deadline] } else { params![deadline, writers, numbers] }
    }

    /// Classifies an error. If it says that epochs are over, cancels their writes so that the retry omits them.
    pub(crate) fn failure(&self, error: tokio_postgres::Error) -> Failure {
        let detail =
            error.as_db_error().filter(|error| error.code().code() == "SL002").and_then(DbError::detail);
        let Some(indexes) = detail else { return error.into() };
        let ended = Vec::from_iter(
            indexes.split(' ').filter_map(|index| self.epochs.get(index.parse::<usize>().ok()?)),
        );
        let is_over = |epoch: Epoch| ended.contains(&&epoch);
        self.tokens.iter().filter(|token| token.epoch().is_some_and(is_over)).for_each(Cancellation::cancel);
        Failure::Overdue("a write from a later epoch has committed".to_owned())
    }
}
