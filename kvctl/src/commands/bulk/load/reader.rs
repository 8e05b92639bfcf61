//! Reads the source on a separate thread, within a memory budget.

use super::item::{Items, LoadItem};
use crate::error::Failure;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Memory budget for values that have been read but not yet stored, in KiB. Reading pauses while
/// the budget is exhausted.
const BUDGET_KIB: u32 = 256 * 1024;

/// Maximum number of items that the reader thread buffers for the loader.
const READ_AHEAD_MAX: usize = 1024;

/// An item to load, paired with the semaphore permit that accounts for its memory use.
pub(super) struct BudgetedItem {
    pub item: LoadItem,
    pub permit: OwnedSemaphorePermit,
}

/// Spawns a thread that reads the source ahead of the loader, limited by the memory budget. Returns
/// the channel on which the items arrive.
pub(super) fn spawn_reader(items: Items) -> mpsc::Receiver<Result<BudgetedItem, Failure>> {
    let (to, from) = mpsc::channel(READ_AHEAD_MAX);
    let runtime = tokio::runtime::Handle::current();
    let budget = Arc::new(Semaphore::new(BUDGET_KIB as usize));
    let error_sender = to.clone();
    let reader = tokio::task::spawn_blocking(move || {
        for item in items {
            let permits = item.as_ref().map_or(0, |item| item.source_bytes / 1024 + 1);
            let permits =
                u32::try_from(permits).map_or(BUDGET_KIB, |permits| permits.min(BUDGET_KIB));
            let Ok(permits) = runtime.block_on(Arc::clone(&budget).acquire_many_owned(permits))
            else {
                return;
            };
            let failed = item.is_err();
            if to.blocking_send(item.map(|item| BudgetedItem { item, permit: permits })).is_err()
                || failed
            {
                return;
            }
        }
    });
    // Report a reader panic, which would otherwise look like the end of the source.
    tokio::spawn(async move {
        if let Err(fault) = reader.await {
            let failure = Failure::internal(format!("failed to read the source: {fault}"));
            let _ = error_sender.send(Err(failure)).await;
        }
    });
    from
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn reader_panic_is_not_mistaken_for_end_of_input() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let next = runtime.block_on(async {
            let faulty = std::iter::once_with(|| panic!("simulated reader panic"));
            spawn_reader(Box::new(faulty)).recv().await
        });
        assert_eq!(next.unwrap().err().unwrap().exit, Exit::Internal);
    }
}
