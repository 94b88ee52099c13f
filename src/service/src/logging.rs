//! Sets up the daemon's `tracing` subscriber.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fmt, panic, thread};

use metrics::counter;
use parking_lot::Mutex;
use stratalog_service::config::LogFormat;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber, error, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields as _, MakeWriter};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Layer, Registry};

use crate::throttle::Throttle;

/// The messages that may wait for one stream. Later ones are dropped.
const MAX_QUEUED_MESSAGES: usize = 4_096;
const MAX_MESSAGE_BYTES: usize = 8 << 10;
/// The time that the exiting daemon waits for its queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of queued messages in both streams.
static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);

/// Sets up logging for a command, which waits for its output. Only the first setup has an effect.
pub(crate) fn init() {
    install(LogFormat::Text, false, io::stdout, io::stderr);
}

/// Sets up logging that never blocks, because a stalled log collector must not stall requests.
pub(crate) fn init_daemon(format: LogFormat, verbose: bool) -> io::Result<()> {
    install(format, verbose, Queue::spawn(io::stdout())?, Queue::spawn(io::stderr())?);
    // The default hook would block, ignore the format and raise no alert.
    panic::set_hook(Box::new(|panic| {
        counter!("stratalog_background_errors_total").increment(1);
        error!("{panic}");
    }));
    Ok(())
}

/// Waits until the queued messages are written, or their stream appears to be blocked.
pub(crate) fn flush() {
    let start = Instant::now();
    while UNWRITTEN.load(Ordering::Acquire) > 0 && start.elapsed() < FLUSH_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Logs warnings and errors to `stderr` and other events to `stdout`.
fn install(
    format: LogFormat,
    verbose: bool,
    stdout: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    stderr: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) {
    let writer = stderr.with_max_level(Level::WARN).or_else(stdout);
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    let layer = match format {
        LogFormat::Text => layer.with_target(false).boxed(),
        LogFormat::Json => layer.event_format(JsonFormat).boxed(),
    };
    // Events from dependencies are excluded because they are not redacted.
    let filter = Targets::new().with_target("stratalog", if verbose { Level::DEBUG } else { Level::INFO });
    let _ = tracing_subscriber::registry().with(layer).with(filter).with(ErrorThrottle::default()).try_init();
}

/// Limits the rate of each error message, including the library's. While a disk is full or damaged, every request can
/// cause one.
#[derive(Default)]
struct ErrorThrottle(Mutex<HashMap<Identifier, Throttle>>);

impl<S: Subscriber> Layer<S> for ErrorThrottle {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if *event.metadata().level() != Level::ERROR {
            return true;
        }
        let admitted = self.0.lock().entry(event.metadata().callsite()).or_default().admit();
        if let Some(suppressed @ 1..) = admitted {
            warn!(suppressed, "errors like the next one were too frequent to log");
        }
        admitted.is_some()
    }
}

/// Passes each message to a thread that writes it.
struct Queue(mpsc::SyncSender<Vec<u8>>);

impl Queue {
    fn spawn(mut stream: impl Write + Send + 'static) -> io::Result<Arc<Queue>> {
        let (tx, rx) = mpsc::sync_channel::<Vec<u8>>(MAX_QUEUED_MESSAGES);
        thread::Builder::new().name("stratalog-output".to_owned()).spawn(move || {
            rx.iter().for_each(|message| finish(stream.write_all(&message).is_ok()));
        })?;
        Ok(Arc::new(Queue(tx)))
    }
}

impl Write for &Queue {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        UNWRITTEN.fetch_add(1, Ordering::Relaxed);
        let line = match message.split_at_checked(MAX_MESSAGE_BYTES) {
            Some((start, _)) => [start, b"\n"].concat(),
            None => message.to_vec(),
        };
        if self.0.try_send(line).is_err() {
            finish(false);
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn finish(was_written: bool) {
    counter!("stratalog_dropped_messages_total").increment((!was_written).into());
    UNWRITTEN.fetch_sub(1, Ordering::Release);
}

/// Formats events as documented for [`LogFormat::Json`].
struct JsonFormat;

impl FormatEvent<Registry, DefaultFields> for JsonFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut message = String::new();
        context.format_fields(Writer::new(&mut message), event)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let level = event.metadata().level().as_str().to_lowercase();
        writeln!(writer, "{}", serde_json::json!({ "unix_seconds": now, "level": level, "message": message }))
    }
}
