//! With a token, nobody reads or writes without it. Health can be asked by anyone.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{Consumer as _, LogRecord, OperationRecord, Producer as _};
use stratalog::{SeqId, StreamId, SubscribeOptions};
use stratalog_client::ClientOptions;
use stratalog_service::chroma::ScoutLogsRequest;
use stratalog_service::{Config, Server};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Code, Request};

use crate::backend::TestLog;
use crate::running::{Running, new_id, refused, run};

#[test]
fn only_requests_with_the_token_pass() {
    run(async {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "open sesame\n").unwrap();
        let mut service = Running::with(|config| config.token_file = Some(file.path().to_owned())).await;
        let scout = |token: Option<&str>| {
            let mut request =
                Request::new(ScoutLogsRequest { collection_id: new_id(), database_name: "default".into() });
            if let Some(token) = token {
                request.metadata_mut().insert("authorization", token.parse().unwrap());
            }
            request
        };
        refused(service.client.scout_logs(scout(None)).await, Code::Unauthenticated, "missing bearer token");
        for wrong in ["open sesame", "Bearer open sesamo", "Bearer open", "Bearer "] {
            refused(
                service.client.scout_logs(scout(Some(wrong))).await,
                Code::Unauthenticated,
                "invalid bearer token",
            );
        }
        service.client.scout_logs(scout(Some("Bearer open sesame"))).await.unwrap();
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", service.address)).unwrap();
        let mut health = tonic_health::pb::health_client::HealthClient::new(channel.connect().await.unwrap());
        let named = tonic_health::pb::HealthCheckRequest { service: "chroma.LogService".into() };
        assert_eq!(health.check(named).await.unwrap().into_inner().status, 1);
        service.end().await;
    });
}

#[test]
fn a_token_that_no_request_can_bear_is_refused_at_the_start() {
    run(async {
        for (token, expected) in [("", "a token"), ("schlüssel", "one line"), ("one\ntwo", "one line")] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), token).unwrap();
            let mut config = Config::default();
            config.token_file = Some(file.path().to_owned());
            config.listen.set_port(0);
            let refused = Server::bind(TestLog::new().open(), config).await.unwrap_err();
            assert!(refused.to_string().contains(&format!("must contain {expected}")), "{refused}");
        }
    });
}

#[test]
fn a_subscription_whose_token_is_refused_waits_until_it_is_taken_again() {
    run(async {
        let (log, file) = (TestLog::new(), tempfile::NamedTempFile::new().unwrap());
        let start = async |token: &str, address: Option<SocketAddr>| {
            std::fs::write(file.path(), token).unwrap();
            Running::on(&log, |config| {
                config.token_file = Some(file.path().to_owned());
                config.listen = address.unwrap_or(config.listen);
            })
            .await
        };
        let (id, mut service) = (StreamId::from_u128(1), start("old", None).await);
        let address = service.address;
        service.ingest.submit_embedding(id, &OperationRecord::delete("a")).unwrap();
        let is_open = Arc::new(AtomicBool::new(false));
        let (tell, mut told) = mpsc::unbounded_channel();
        let consume = {
            let is_open = Arc::clone(&is_open);
            move |records: &[LogRecord]| match is_open.load(Ordering::SeqCst) {
                true => Ok(tell.send(records.len())?),
                false => Err("not yet".into()),
            }
        };
        let (client, subscription) = spawn_blocking(move || {
            let client = ClientOptions::new().token("old").connect(&format!("http://{address}")).unwrap();
            let options = SubscribeOptions::new().start(SeqId(0)).max_backoff(Duration::from_millis(10));
            let subscription = client.subscribe(id, options.max_attempts(None), Box::new(consume)).unwrap();
            (client, subscription)
        })
        .await
        .unwrap();
        service.end().await;
        service = start("new", Some(address)).await;
        let status = {
            let client = client.clone();
            // The status asks for nothing of a subscription that has stopped.
            move || client.subscription(&subscription).unwrap().unwrap().last_error.unwrap_or_default()
        };
        spawn_blocking(move || {
            while !status().contains("invalid bearer token") {
                std::thread::yield_now()
            }
        })
        .await
        .unwrap();
        service.end().await;
        is_open.store(true, Ordering::SeqCst);
        service = start("old", Some(address)).await;
        assert_eq!(timeout(Duration::from_secs(20), told.recv()).await.unwrap(), Some(1));
        spawn_blocking(move || drop(client)).await.unwrap();
        service.end().await;
    });
}

#[test]
fn an_address_that_is_none_is_refused_at_once() {
    for wrong in ["", "127.0.0.1", "ftp://127.0.0.1:1", "http://127.0.0.1:1/log", "http://"] {
        let refused = stratalog_client::connect(wrong).unwrap_err();
        assert_eq!(refused.kind(), stratalog::ErrorKind::InvalidArgument, "{wrong:?}: {refused}");
        assert!(refused.to_string().contains("expected one such as http://127.0.0.1:50051"), "{refused}");
    }
}
