//! Progress reporting on standard error.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Starts a progress bar that is drawn only on a terminal and is cleared when dropped.
///
/// Apart from `wide_msg`, `template` should fit in 50 columns, because wrapped lines are not cleared.
pub(crate) fn start(template: &str, total: Option<u64>) -> ProgressBar {
    let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
    if !bar.is_hidden() {
        bar.set_style(ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_bar()));
        bar.enable_steady_tick(Duration::from_millis(200));
    }
    bar
}
