//! Sets up the daemon's `tracing` subscriber.

use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use stratalog_service::config::LogFormat;
use tracing::{Event, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields as _};
use tracing_subscriber::prelude::*;

/// Like [`init_with`], without debug events.
pub(crate) fn init(format: LogFormat) {
    init_with(format, false);
}

/// Logs warnings and errors to stderr and other events to stdout. Only the first call has an effect.
pub(crate) fn init_with(format: LogFormat, verbose: bool) {
    let writer = io::stderr.with_max_level(Level::WARN).or_else(io::stdout);
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    let layer = match format {
        LogFormat::Text => layer.with_target(false).boxed(),
        LogFormat::Json => layer.event_format(JsonFormat).boxed(),
    };
    // Events from dependencies are excluded because they are not redacted.
    let filter = Targets::new().with_target("stratalog", if verbose { Level::DEBUG } else { Level::INFO });
    let _ = tracing_subscriber::registry().with(layer).with(filter).try_init();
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
