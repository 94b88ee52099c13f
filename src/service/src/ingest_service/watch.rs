//! Tells a client which of some collections got records.

use std::collections::HashSet;
use std::time::Duration;

use stratalog::StreamId;
use stratalog_proto::MAX_WATCHED_COLLECTIONS;
use tokio::sync::mpsc;
use tokio::time::{self, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::read::{end, ending};
use super::{Answers, IngestService, collection};
use crate::commits::Listener;
use crate::status::requests::Stream;
use crate::v1::{Collection, WatchRequest, WatchResponse};

/// How often a client hears how far the log is while its own collections are silent.
const PROGRESS: Duration = Duration::from_millis(50);

impl IngestService {
    pub(super) fn tell(&self, mut asked: Streaming<WatchRequest>) -> Answers<WatchResponse> {
        let (service, mut ended) = (self.clone(), self.ended.clone());
        let (send, sent) = mpsc::channel(1);
        let open = self.requests.stream(Stream::Watch);
        tokio::spawn(async move {
            let _open = open;
            let mut listener = service.commits.listener();
            let (mut requests, mut committed) = (0, 0);
            let is_one_log = service.ingest.answers_at_once();
            let mut progress = time::interval(PROGRESS);
            progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let answer = tokio::select! {
                    request = asked.message() => match request {
                        Ok(Some(request)) => {
                            requests += 1;
                            match change(&mut listener, &request) {
                                Ok(added) => {
                                    added.iter().for_each(|id| service.purger.in_use(*id));
                                    service.collections(added).await
                                }
                                Err(status) => Err(status),
                            }
                        }
                        Ok(None) => return,
                        Err(status) => Err(status),
                    },
                    grown = listener.grown() => service.collections(grown).await,
                    // Where collections have numbers of their own, there is no other progress than theirs.
                    _ = progress.tick(), if !listener.collections().is_empty() && is_one_log => {
                        match service.progress(listener.collections(), committed).await {
                            Ok(None) => continue,
                            Ok(Some(answer)) => {
                                committed = answer.committed;
                                Ok(answer)
                            }
                            Err(status) => Err(status),
                        }
                    }
                    () = send.closed() => return,
                    () = end(&mut ended) => Err(ending()),
                };
                let is_last = answer.is_err();
                let answer = answer.map(|answer| WatchResponse { requests, ..answer });
                if send.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        });
        Box::pin(ReceiverStream::new(sent))
    }

    async fn collections(&self, ids: HashSet<StreamId>) -> Result<WatchResponse, Status> {
        let look = move |service: &IngestService| ids.iter().map(|id| service.collection_now(*id)).collect();
        Ok(WatchResponse { collections: self.looking(look).await?, committed: 0, requests: 0 })
    }

    /// What all of them hold, if the log has moved on since `told`.
    async fn progress(&self, ids: &HashSet<StreamId>, told: u64) -> Result<Option<WatchResponse>, Status> {
        let Some(any) = ids.iter().next().copied() else { return Ok(None) };
        if self.looking(move |service| service.collection_now(any)).await?.committed <= told {
            return Ok(None);
        }
        let ids = ids.clone();
        let look = move |service: &IngestService| {
            let all = ids.iter().map(|id| service.collection_now(*id)).collect::<Result<Vec<_>, _>>()?;
            // Each was looked at later than it says.
            let committed = all.iter().map(|one| one.committed).min().unwrap_or(0);
            let collections = all.into_iter().filter(|one| one.newest_seq_id > told).collect();
            Ok(Some(WatchResponse { collections, committed, requests: 0 }))
        };
        self.looking(look).await
    }

    pub(super) fn collection_now(&self, id: StreamId) -> Result<Collection, Status> {
        let status = self.ingest.collection(id).map_err(|error| self.refused(&error))?;
        Ok(Collection::of(id, &status))
    }
}

/// Takes a request into account. Returns the collections that the client has to be told of.
fn change(listener: &mut Listener, request: &WatchRequest) -> Result<HashSet<StreamId>, Status> {
    for id in &request.remove {
        listener.remove(collection(id)?);
    }
    let added: HashSet<_> = request.add.iter().map(|id| collection(id)).collect::<Result<_, _>>()?;
    let found = listener.collections().union(&added).count();
    if found > MAX_WATCHED_COLLECTIONS {
        return Err(Status::resource_exhausted(format!(
            "watch: expected up to {MAX_WATCHED_COLLECTIONS} collections, found {found}"
        )));
    }
    added.iter().for_each(|id| listener.add(*id));
    Ok(added)
}
