//! Pages of one node's own copies: made here, and asked of a peer.

use super::{LIMIT_MAX, Scans};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::wire::layout_id;
use kvd_cluster::replica::corrupt;
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::Coverage;
use kvd_core::quorum::pages::{Copied, Pages};
use kvd_core::quorum::scan::{Order, Page, Place, Range};
use kvd_core::version::object::{Object, Outline};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::token::Token;
use proto::v1::{KeyRange, ScanAnswer, ScanCall, ScanEntry, answer, call};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// What is damaged in a replica's page is healed first, if that takes no longer.
const HEAL_PATIENCE: Duration = Duration::from_millis(500);

/// Why a replica's page does not count.
pub(super) const DAMAGED: &str = "has damaged copies";

/// Which copies a page is to have: from after a place on, through a token.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub(super) keyspace: KeyspaceId,
    pub(super) from: Place,
    pub(super) to: Token,
    pub(super) part: Part,
    /// The values come from elsewhere.
    pub(super) outlines: bool,
    pub(super) limit: u32,
}

/// Which keys of those.
#[derive(Clone, Debug)]
pub(super) enum Part {
    /// That begin so.
    Prefix(Bytes),
    /// Of the one group that has this token.
    Group(Range),
}

/// What a replica says: a page of its copies, and if that ends with what was asked for, through which token
/// after it there is nothing either.
pub(super) type Said = (Page<Copied>, Option<Token>);

impl Asked {
    fn to_wire(&self, under: LayoutId) -> ScanCall {
        let (prefix, group) = match &self.part {
            Part::Prefix(prefix) => (prefix.clone(), None),
            Part::Group(Range { low, high, order }) => {
                let (low, high, reverse) = (low.clone(), high.clone(), *order == Order::Descending);
                (Bytes::new(), Some(KeyRange { low, high, reverse }))
            }
        };
        ScanCall {
            keyspace: self.keyspace.0,
            from_token: self.from.0.to_bytes().to_vec().into(),
            after_key: self.from.1.clone(),
            to_token: self.to.to_bytes().to_vec().into(),
            limit: self.limit,
            prefix,
            layout_id: under.to_bytes().to_vec().into(),
            transfer: false,
            group,
            outline: self.outlines,
        }
    }

    fn from_wire(ask: ScanCall) -> Result<Self, Failure> {
        let token = |bytes: &[u8]| bytes.try_into().map(|b| Token(u128::from_be_bytes(b)));
        let (Ok(from), Ok(to)) = (token(&ask.from_token), token(&ask.to_token)) else {
            return Err(errors::argument("the scan is not allowed", "a token has 16 bytes"));
        };
        let part = match ask.group {
            None => Part::Prefix(ask.prefix),
            Some(KeyRange { low, high, reverse }) => {
                let order = if reverse { Order::Descending } else { Order::Ascending };
                Part::Group(Range { low, high, order })
            }
        };
        let (keyspace, from) = (KeyspaceId(ask.keyspace), (from, ask.after_key));
        Ok(Self { keyspace, from, to, part, outlines: ask.outline, limit: ask.limit })
    }
}

/// The page a peer asks of this node's own copies.
pub async fn scan_here(
    scans: &Arc<Scans>,
    sender: Uid,
    ask: ScanCall,
) -> Result<ScanAnswer, Failure> {
    let node = &scans.node;
    let under = layout_id(&ask.layout_id);
    let asked = Asked::from_wire(ask)?;
    let (keyspace, token) = (asked.keyspace, asked.from.0);
    let had_vote = node.vote.is_given(); // before it is read
    let read = local_page(scans, asked).await;
    let (page, nothing_through) = read.map_err(|error| store_failure(&error))?;
    let mut is_sure = false;
    // After it is read: what was closed meanwhile may have been written to elsewhere.
    if let Some(under) = under {
        let cluster = node.cluster()?;
        if cluster.history.may_read(node.uid, under, keyspace, token) != Coverage::Known {
            tracing::debug!(%sender, "a scan under a layout that is closed here");
            return Err(errors::replica_closed());
        }
        is_sure = is_read_everywhere(&cluster, under);
    }
    let entry = |(key, copy): (Bytes, Copied)| match copy {
        Copied::Whole(object) => {
            let partial = object.is_partial();
            ScanEntry { key, object: object.encode().into(), partial, ..ScanEntry::default() }
        }
        Copied::Outline(outline) => {
            let mut bytes = Vec::new();
            outline.encode_into(&mut bytes);
            ScanEntry { key, outline: bytes.into(), ..ScanEntry::default() }
        }
    };
    let (through_token, through_key) = match page.through {
        Some((token, key)) => (token.to_bytes().to_vec().into(), key),
        None => Default::default(),
    };
    Ok(ScanAnswer {
        entries: page.entries.into_iter().map(entry).collect(),
        through_token,
        through_key,
        no_vote: !(had_vote && node.vote.is_given()),
        nothing_through_token: match nothing_through.filter(|_| is_sure) {
            Some(token) => token.to_bytes().to_vec().into(),
            None => Bytes::new(),
        },
    })
}

/// Asks a replica, this node or another, as one of the layout `under`.
pub(super) async fn ask(
    scans: &Arc<Scans>,
    cluster: &Cluster,
    (on, under): (Uid, LayoutId),
    asked: Asked,
    until: Instant,
) -> Result<Said, CallError> {
    let node = &scans.node;
    if on == node.uid {
        if !node.vote.is_given() {
            return Err(CallError::NotSent("has no vote".into()));
        }
        let (keyspace, token) = (asked.keyspace, asked.from.0);
        let said = local_page(scans, asked).await;
        let now = node.cluster().map_err(CallError::Refused)?;
        if now.history.may_read(on, under, keyspace, token) != Coverage::Known {
            return Err(CallError::Refused(errors::replica_closed()));
        }
        let (page, nothing) = said.map_err(|error| CallError::Refused(store_failure(&error)))?;
        return Ok((page, nothing.filter(|_| is_read_everywhere(&now, under))));
    }
    let Some(peer) = cluster.peers.get(&on) else {
        return Err(CallError::NotSent("is no member".into()));
    };
    match peer.call(call::Body::Scan(asked.to_wire(under)), 0, until).await? {
        answer::Body::Scan(ScanAnswer { no_vote: true, .. }) => {
            Err(CallError::Lost("has no vote".into()))
        }
        answer::Body::Scan(answer) => parse_page(answer),
        _ => Err(CallError::Lost("answered something else".into())),
    }
}

/// Asks `needed` replicas, others in place of those that fail, and in the end whoever has values that did not come
/// from elsewhere. `ask` is told whether outlines do; `take` has what was said put into the pages, and says what is
/// wrong with it. Returns who is missing, and why.
pub(super) async fn ask_replicas<Answer, Stop>(
    order: Vec<Uid>,
    needed: usize,
    pages: &mut Pages,
    ask: impl Fn(Uid, bool) -> Answer,
    mut take: impl FnMut(&mut Pages, Uid, Result<Said, CallError>) -> Result<Option<String>, Stop>,
) -> Result<BTreeMap<Uid, String>, Stop>
where
    Answer: Future<Output = (Uid, Result<Said, CallError>)>,
{
    let (mut rest, mut missing) = (order.into_iter(), BTreeMap::new());
    let first = rest.by_ref().take(needed).enumerate();
    let mut answers: FuturesUnordered<_> = first.map(|(at, uid)| ask(uid, at > 0)).collect();
    while let Some((uid, said)) = answers.next().await {
        if let Some(why) = take(pages, uid, said)? {
            missing.insert(uid, why);
            answers.extend(rest.next().map(|uid| ask(uid, false)));
        }
        if answers.is_empty() {
            answers.extend(pages.fill().into_iter().map(|uid| ask(uid, false)));
        }
    }
    Ok(missing)
}

/// Whether a copy in a page is damaged.
pub(super) fn is_damaged(page: &Page<Copied>) -> bool {
    page.entries.iter().any(|(_, copy)| copy.is_partial())
}

/// Whether replicas by the layout `under` may be read as such in every partition.
fn is_read_everywhere(cluster: &Cluster, under: LayoutId) -> bool {
    cluster.history.is_settled() && cluster.layout.id() == under
}

async fn local_page(scans: &Arc<Scans>, asked: Asked) -> Result<Said, StoreError> {
    let store = scans.node.store.clone();
    let _place = scans.reading.acquire().await;
    let Asked { keyspace, from, to, part, outlines, limit } = asked;
    let limit = limit.min(LIMIT_MAX) as usize;
    // Off the threads that serve requests: a page may touch thousands of cold records.
    let walk = tokio::task::spawn_blocking(move || match part {
        Part::Group(range) => {
            Ok((store.scan_group(keyspace, (to, &range), outlines, limit)?, None))
        }
        Part::Prefix(prefix) => {
            let page = match outlines {
                true => store.scan_outlined(keyspace, &from, to, &prefix, limit)?,
                false => store.scan(keyspace, &from, to, &prefix, limit)?.into(),
            };
            let nothing_through = match page.through {
                Some(_) => None,
                None => Some(store.nothing_through(keyspace, to)?),
            };
            Ok::<_, StoreError>((page, nothing_through))
        }
    });
    let (mut page, nothing_through) = match walk.await {
        Ok(said) => said?,
        Err(_) => return Err(StoreError::Stopped("the scan was broken off".into())),
    };
    let partial = page.entries.iter_mut().filter(|(_, copy)| copy.is_partial());
    let partial =
        partial.filter_map(|(key, copy)| Some((Key::new(keyspace, key.clone()).ok()?, copy)));
    let (keys, copies): (Vec<Key>, Vec<&mut Copied>) = partial.unzip();
    let healed =
        corrupt::all(&scans.node, &keys, Lane::Requests, clock::now() + HEAL_PATIENCE).await;
    for (copy, healed) in copies.into_iter().zip(healed) {
        // Else it is shown as it is: partial, and no word on what the key holds.
        if let Ok(healed) = healed {
            *copy = Copied::Whole(healed);
        }
    }
    Ok((page, nothing_through))
}

fn parse_page(answer: ScanAnswer) -> Result<Said, CallError> {
    let bad = |error| CallError::Lost(format!("sent a copy that is {error}"));
    let entries = answer
        .entries
        .into_iter()
        .map(|entry| {
            let copy = match entry.outline.is_empty() {
                true => Object::decode(entry.object)
                    .map(|object| Copied::Whole(object.with_partial(entry.partial))),
                false => Outline::decode(entry.outline).map(Copied::Outline),
            };
            Ok((entry.key, copy.map_err(bad)?))
        })
        .collect::<Result<_, _>>()?;
    let token = |bytes: &Bytes| bytes.first_chunk().map(|token| Token(u128::from_be_bytes(*token)));
    let through = token(&answer.through_token).map(|token| (token, answer.through_key));
    Ok((Page { entries, through }, token(&answer.nothing_through_token)))
}
