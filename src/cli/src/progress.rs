//! A progress bar on a terminal; nothing elsewhere.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// Cleared when it is dropped, so that text can follow.
#[derive(Debug)]
pub(crate) struct Progress(Option<ProgressBar>);

impl Progress {
    /// `template` is indicatif's. It takes at most 50 columns besides its `wide_msg`, which is cut to the rest: a line
    /// that wraps is not cleared. `total` is `None` where the end is not known.
    pub(crate) fn new(template: &str, total: Option<u64>) -> Self {
        Progress(output::is_terminal().then(|| {
            let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
            bar.set_style(ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_bar()));
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        }))
    }

    pub(crate) fn set_total(&self, total: u64) {
        self.0.iter().for_each(|bar| bar.set_length(total));
    }

    pub(crate) fn set_position(&self, position: u64) {
        self.0.iter().for_each(|bar| bar.set_position(position));
    }

    pub(crate) fn set_message(&self, message: String) {
        self.0.iter().for_each(|bar| bar.set_message(message.clone()));
    }

    pub(crate) fn step(&self) {
        self.0.iter().for_each(|bar| bar.inc(1));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.iter().for_each(ProgressBar::finish_and_clear);
    }
}
