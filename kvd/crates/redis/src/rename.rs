//! `RENAME` and `RENAMENX`. The value is copied first, and the source is deleted only if it has not
//! changed since. A failure can therefore leave both keys, but never neither.

use crate::backend::{Backend, Condition};
use crate::error::{Error, ErrorKind};
use crate::executor::{ATTEMPTS_MAX, Executor};
use crate::operation::Operation;
use crate::policy;
use crate::program::{Step, Watched};
use crate::slot::Slot;
use bytes::Bytes;
use kvd_runtime::clock;

impl<B: Backend> Executor<'_, B> {
    /// Moves a value and its TTL. Returns `false` if the keys are equal or `target` fails the condition.
    pub(crate) async fn rename(
        &self,
        source: &Bytes,
        target: &Bytes,
        condition: Condition,
    ) -> Result<bool, Error> {
        policy::check_linearizable(&self.database, "rename")?;
        if source != target {
            policy::check_several_keys(&self.database, "RENAME")?;
        }
        let Some(mut copied) = self.copy(source, target, condition).await? else {
            return Ok(false);
        };
        let delete = [Step::Operation(Operation::Delete)];
        for _ in 0..ATTEMPTS_MAX {
            if self
                .run_steps(Some(source), &delete, Some(&copied))
                .await
                .map_err(unfinished_error)?
                .is_some()
            {
                return Ok(true);
            }
            copied = self
                .copy(source, target, Condition::Always)
                .await
                .map_err(unfinished_error)?
                .unwrap_or(copied);
        }
        Err(unfinished_error(Error::invalid("the key kept changing")))
    }

    /// Returns the version of `source` that was copied, if any.
    async fn copy(
        &self,
        source: &Bytes,
        target: &Bytes,
        condition: Condition,
    ) -> Result<Option<Watched>, Error> {
        let (backend, database) = (self.backend, &self.database);
        let entry = backend.read(database, source, true).await?;
        let value = entry.value.as_ref().ok_or_else(|| Error::invalid("no such key"))?;
        let _memory = backend.reserve_value(value.len())?;
        let write = Slot::new(&entry, database, clock::now_ms()).to_write(target);
        let is_copied = source != target && backend.write(database, write, condition).await?;
        Ok(is_copied.then(|| Watched::new(&entry)))
    }
}

fn unfinished_error(error: Error) -> Error {
    let kind =
        if error.kind == ErrorKind::OutcomeUnknown { error.kind } else { ErrorKind::Partial };
    Error::new(
        kind,
        format!(
            "the value was copied to the new key, but deleting the old key failed: {}",
            error.message
        ),
    )
}
