//! The scripted peers' side of the links to and from the daemon.

use crate::script::{QueuedCall, Script};
use kvd_cluster::link::messages::{FrameReader, FrameWriter, split_stream};
use kvd_core::id::Uid;
use prost::Message;
use proto::v1::{Answer, Call, LinkReply, LinkRequest, answer, call};
use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at};

/// Time limit for a call to the daemon. It is long so that a stall is measured instead of failing.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// An open link, which is included in the script's link and traffic counters.
pub(crate) struct Link<In, Out> {
    script: Arc<Script>,
    receiver: FrameReader,
    sender: FrameWriter,
    messages: PhantomData<fn(Out) -> In>,
}

impl<In: Message + Default + 'static, Out: Message> Link<In, Out> {
    /// Performs the handshake. Returns `None` if the daemon closes or rejects the connection.
    pub(crate) async fn open(script: Arc<Script>, stream: TcpStream) -> Option<Self> {
        stream.set_nodelay(true).ok()?;
        let (mut reader, mut writer) = split_stream(Box::new(stream), &[]);
        writer.send_greeting().await.ok()?;
        reader.read_greeting().await.ok()?.then(|| {
            script.links.fetch_add(1, Relaxed);
            Self { script, receiver: reader, sender: writer, messages: PhantomData }
        })
    }

    async fn receive(&mut self) -> Result<In, String> {
        let message = self.receiver.receive::<In>().await.map_err(|status| status.to_string())?;
        let message = message.ok_or("the daemon closed the link")?;
        self.script.traffic.fetch_add(message.encoded_len() as u64, Relaxed);
        Ok(message)
    }

    /// Sends a message. A failed connection is reported by the next [`Self::receive`].
    async fn send(&mut self, message: Out) {
        self.script.traffic.fetch_add(message.encoded_len() as u64, Relaxed);
        self.sender.send(message).await;
    }
}

impl<In, Out> Drop for Link<In, Out> {
    fn drop(&mut self) {
        self.script.links.fetch_sub(1, Relaxed);
    }
}

/// Serves the links that the daemon opens to one address.
pub(crate) async fn listen(script: Arc<Script>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve(Arc::clone(&script), stream))),
            Err(error) => return script.fail(format!("failed to accept a link: {error}")),
        }
    }
}

async fn serve(script: Arc<Script>, stream: TcpStream) {
    let link = Link::<LinkRequest, LinkReply>::open(Arc::clone(&script), stream).await;
    let Some(mut link) = link else { return };
    let (mut peer, mut slow_calls) = (Uid(0), JoinSet::<Answer>::new());
    loop {
        let mut answers = Vec::new();
        tokio::select! {
            request = link.receive() => {
                let Ok(request) = request else { return };
                peer = Uid::from_slice(&request.stamp.unwrap().to_uid).unwrap();
                for Call { id, body, .. } in request.calls {
                    let (script, body) = (Arc::clone(&script), body.unwrap());
                    // These calls grow with the cluster, and must not delay the other responses.
                    let is_slow =
                        matches!(body, call::Body::Layout(_) | call::Body::Announcements(_));
                    let respond = move || Answer { id, body: Some(script.respond(peer, body)) };
                    match is_slow {
                        true => drop(slow_calls.spawn_blocking(respond)),
                        false => answers.push(respond()),
                    }
                }
            }
            Some(answer) = slow_calls.join_next() => match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => return script.fail(error.to_string()),
            },
        }
        if !answers.is_empty() {
            link.send(LinkReply { stamp: Some(script.build_stamp(peer)), answers }).await;
        }
    }
}

/// Sends the heartbeats and queued calls of `peer` to the daemon.
pub(crate) async fn send_calls(
    mut link: Link<LinkReply, LinkRequest>,
    peer: Uid,
    mut queue: mpsc::Receiver<QueuedCall>,
) {
    let script = Arc::clone(&link.script);
    // Real peers start at different times, so their heartbeats are spread over the interval.
    let phase = script.heartbeat_interval * (peer.0 % 1000) as u32 / 1000;
    let mut heartbeats = interval_at(Instant::now() + phase, script.heartbeat_interval);
    let mut waiting = HashMap::<u64, oneshot::Sender<answer::Body>>::new();
    let mut id = 0_u64;
    loop {
        let (body, caller): QueuedCall = tokio::select! {
            Some(queued) = queue.recv() => queued,
            _ = heartbeats.tick() => (call::Body::Beat(script.build_heartbeat(true)), None),
            reply = link.receive() => {
                let reply = match reply {
                    Ok(reply) => reply,
                    Err(error) => return script.fail(format!("lost the link from {peer}: {error}")),
                };
                script.daemon_digest.store(reply.stamp.unwrap().history, Relaxed);
                for Answer { id, body } in reply.answers {
                    if let Some(answer::Body::Refused(error)) = &body {
                        script.fail(format!("the daemon rejected a call: {error:?}"));
                    }
                    if let Some((caller, body)) = waiting.remove(&id).zip(body) {
                        let _ = caller.send(body); // the caller may have timed out
                    }
                }
                continue;
            }
        };
        id += 1;
        waiting.extend(caller.map(|caller| (id, caller)));
        let deadline_ms = CALL_TIMEOUT.as_millis() as u32;
        let calls = vec![Call { id, deadline_ms, body: Some(body), trace: None }];
        let stamp = Some(script.build_stamp(peer));
        link.send(LinkRequest { stamp, calls, ..Default::default() }).await;
    }
}
