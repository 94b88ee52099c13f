//! Hears from the service which collections got records, and finds it again when the connection is lost.

use std::sync::{Arc, Weak};
use std::time::Duration;

use stratalog::{SeqId, StreamId};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use crate::remote::ClientState;
use stratalog_proto::v1::{WatchRequest, WatchResponse};

/// How often collections without subscriptions are looked for.
const TIDY: Duration = Duration::from_secs(5);
/// Collections that one request names.
const TOGETHER: usize = 1_000;
/// Before another try to connect, at first; then twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the client is dropped, or its log is found to have been replaced.
pub(crate) async fn run(client: Weak<ClientState>, wanted: UnboundedReceiver<StreamId>) {
    let Some(failed) = client.upgrade().map(|client| client.calls.history.failed()) else { return };
    tokio::select! {
        () = reconnect(&client, wanted) => {}
        () = failed => {}
    }
    if let Some(client) = client.upgrade() {
        client.feed.known.stop();
    }
}

async fn reconnect(client: &Weak<ClientState>, mut wanted: UnboundedReceiver<StreamId>) {
    // Nothing is asked for until there is a subscription.
    while wanted.recv().await.is_some() {
        let mut pause = FIRST_PAUSE;
        while client.upgrade().is_some_and(|client| !client.feed.known.all().is_empty()) {
            if hear(client, &mut wanted).await {
                pause = FIRST_PAUSE;
            }
            time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }
}

/// Until the connection is lost. True if the service said anything.
async fn hear(client: &Weak<ClientState>, wanted: &mut UnboundedReceiver<StreamId>) -> bool {
    let (ask, asked) = mpsc::unbounded_channel();
    let Some(held) = client.upgrade() else { return false };
    let mut requests = 0;
    for some in held.feed.known.all().chunks(TOGETHER) {
        requests += 1;
        held.feed.known.asked(requests, some);
        let _ = ask.send(WatchRequest { add: names(some), remove: Vec::new() });
    }
    let request = held.calls.endless(UnboundedReceiverStream::new(asked));
    let calls = Arc::clone(&held.calls);
    drop(held);
    let mut answers = match calls.checked(calls.client().watch(request)).await {
        Ok(answers) => answers.into_inner(),
        Err(status) => return calls.is_now_verified(&status),
    };
    // `calls` owns the runtime, which must shut down when the client is dropped.
    drop(calls);
    let (mut heard, mut tidy) = (false, time::interval(TIDY));
    loop {
        let change = tokio::select! {
            answer = answers.message() => {
                let Some(client) = client.upgrade() else { return heard };
                // The database was restored while the service kept running.
                if let Err(status) = &answer && status.code() == Code::DataLoss {
                    client.calls.history.fail(&client.calls.address, status.message());
                }
                let Ok(Some(answer)) = answer else { return heard };
                heard = true;
                learn(&client, answer);
                continue;
            }
            id = wanted.recv() => {
                let (Some(id), Some(client)) = (id, client.upgrade()) else { return heard };
                client.feed.known.asked(requests + 1, &[id]);
                WatchRequest { add: names(&[id]), remove: Vec::new() }
            }
            _ = tidy.tick() => {
                let Some(client) = client.upgrade() else { return heard };
                let idle = client.feed.known.keep(|| client.subscriptions.streams());
                if idle.is_empty() {
                    continue;
                }
                WatchRequest { add: Vec::new(), remove: names(&idle) }
            }
        };
        requests += 1;
        if ask.send(change).is_err() {
            return heard;
        }
    }
}

fn names(ids: &[StreamId]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

fn learn(client: &ClientState, answer: WatchResponse) {
    let (known, history) = (&client.feed.known, &client.calls.history);
    for collection in answer.collections {
        if let Ok(id) = collection.collection.parse() {
            history.record_collection(id, &collection.status());
            known.told(answer.requests, id, collection.status());
        }
    }
    if answer.committed > 0 {
        known.all_told(answer.requests, SeqId(answer.committed));
        // Subscriptions to idle collections now move past these SeqIds too.
        for id in history.collections() {
            if let Some(status) = known.status(id) {
                history.record_collection(id, &status);
            }
        }
    }
}
