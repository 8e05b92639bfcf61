//! Measures the rate of inbound transfers.

use kvd_core::id::{LayoutId, Uid};
use kvd_runtime::clock;
use proto::v1::MoveRate;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The window over which transfer rates are averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct RateMeter {
    pages: VecDeque<ReceivedPage>,
    /// The arrival of the first page after an idle period.
    active_since: Option<Instant>,
}

struct ReceivedPage {
    at: Instant,
    layout: LayoutId,
    from: Uid,
    bytes: u64,
}

impl RateMeter {
    pub(super) fn record(&mut self, layout: LayoutId, from: Uid, bytes: u64) {
        self.expire();
        let at = clock::now();
        if self.pages.is_empty() {
            self.active_since = Some(at);
        }
        self.pages.push_back(ReceivedPage { at, layout, from, bytes });
    }

    /// Returns the recent rate for each layout and source.
    pub(super) fn rates(&mut self) -> Vec<MoveRate> {
        self.expire();
        let mut totals = BTreeMap::<_, u64>::new();
        for page in &self.pages {
            *totals.entry((page.layout, page.from)).or_default() += page.bytes;
        }
        let active = self.active_since.map_or(RATE_WINDOW, |since| since.elapsed());
        let seconds = active.min(RATE_WINDOW).as_secs_f64().max(1.0);
        Vec::from_iter(totals.into_iter().map(|((layout, from), bytes)| MoveRate {
            layout_id: layout.to_bytes().to_vec().into(),
            from_uid: from.to_bytes().to_vec().into(),
            bytes_per_second: (bytes as f64 / seconds) as u64,
        }))
    }

    fn expire(&mut self) {
        let expired = self.pages.partition_point(|page| page.at.elapsed() >= RATE_WINDOW);
        self.pages.drain(..expired);
    }
}
