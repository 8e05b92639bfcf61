//! One direction of a simulated connection. A pipe has no task and keeps no buffer while it is idle,
//! because a large cluster has hundreds of thousands of pipes.

use bytes::Bytes;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::ReadBuf;
use tokio::time::{Instant, Sleep, sleep_until};

#[derive(Default)]
pub(in crate::simulation) struct Pipe {
    /// The unread writes and their arrival times. An empty write ends the stream, and a write without
    /// an arrival time is held up by a cut.
    writes: VecDeque<(Option<Instant>, Bytes)>,
    unread_bytes: usize,
    is_closed: bool,
    /// Whether writes fail. Otherwise, a closed pipe silently discards them.
    is_reset: bool,
    timer: Option<Pin<Box<Sleep>>>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    pub(in crate::simulation) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(in crate::simulation) fn is_reset(&self) -> bool {
        self.is_reset
    }

    /// Discards all further writes.
    pub(in crate::simulation) fn close(&mut self) {
        self.is_closed = true;
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    pub(in crate::simulation) fn is_held(&self) -> bool {
        self.writes.back().is_some_and(|(arrival, _)| arrival.is_none())
    }

    /// Waits until fewer than `window` bytes are unread, and returns the remaining space.
    pub(in crate::simulation) fn poll_space(
        &mut self,
        context: &Context<'_>,
        window: usize,
    ) -> Poll<usize> {
        if self.is_closed {
            return Poll::Ready(window);
        }
        if self.unread_bytes >= window {
            self.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(window - self.unread_bytes)
    }

    pub(in crate::simulation) fn push(&mut self, arrival: Option<Instant>, bytes: &[u8]) {
        if bytes.is_empty() {
            self.close();
        }
        self.unread_bytes += bytes.len();
        self.writes.push_back((arrival, Bytes::copy_from_slice(bytes)));
        // Start the timer on behalf of the reader, so that it wakes up only once. A stream may end
        // while the runtime shuts down, when timers no longer work.
        if let Some(reader) = self.reader.take()
            && (self.is_closed || self.poll_arrival(&mut Context::from_waker(&reader)).is_ready())
        {
            reader.wake();
        }
    }

    /// Schedules the writes that were held up by a cut.
    pub(in crate::simulation) fn release(&mut self, arrival: Instant) {
        self.writes.iter_mut().for_each(|(at, _)| _ = at.get_or_insert(arrival));
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Ends the stream at `end`, and discards the writes that would arrive later.
    pub(in crate::simulation) fn reset(&mut self, end: Instant) {
        let arriving = self.writes.iter().take_while(|(at, _)| at.is_some_and(|at| at <= end));
        self.writes.truncate(arriving.count());
        (self.is_reset, self.timer) = (true, None);
        self.push(Some(end), &[]);
    }

    pub(in crate::simulation) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<()> {
        ready!(self.poll_arrival(context));
        let bytes = &mut self.writes[0].1;
        let read = bytes.split_to(bytes.len().min(out.remaining()));
        if bytes.is_empty() && !read.is_empty() {
            self.writes.pop_front();
        }
        out.put_slice(&read);
        self.unread_bytes -= read.len();
        self.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(())
    }

    fn poll_arrival(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.reader = Some(context.waker().clone());
        let Some(&(Some(arrival), _)) = self.writes.front() else { return Poll::Pending };
        if arrival > Instant::now() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(arrival)));
            ready!(timer.as_mut().poll(context));
        }
        self.timer = None;
        Poll::Ready(())
    }
}
