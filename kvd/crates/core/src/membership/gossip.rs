//! The wire format of gossip: member identities and SWIM (DSN '02) failure detection packets. The
//! `foca` crate implements the protocol itself.
//!
//! A packet consists of a header (source, destination and message), a two-byte count, and that many
//! membership updates. All numbers are big-endian, and each update takes 31 bytes.

use crate::id::Uid;
use bytes::{Buf, BufMut};
use foca::{Codec, Header, Identity, Message, State};
use std::fmt;

/// The maximum size of a gossip packet, in bytes.
pub const PACKET_BYTES_MAX: usize = 1400;

const IDENTITY_BYTES: usize = 16 + 8 + 4;
const MEMBER_BYTES: usize = IDENTITY_BYTES + 2 + 1;

/// The identity of a member in the gossip protocol. In SWIM, an identity that is declared down
/// stays down, so a returning member needs a new identity. A member increments `start` when it
/// restarts, and increments `rejoins` when it returns without having restarted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct GossipIdentity {
    /// The member's node ID.
    pub uid: Uid,
    /// The number of times the member's process has started, or 0 if the member is known only from
    /// the layout.
    pub start: u64,
    /// The number of times the member has rejoined after being wrongly declared down. The count
    /// resets when the member restarts.
    pub rejoins: u32,
}

impl GossipIdentity {
    /// Returns a placeholder identity for a member that has not been contacted yet. Any real
    /// identity of that member supersedes the placeholder.
    pub fn placeholder(uid: Uid) -> Self {
        Self { uid, start: 0, rejoins: 0 }
    }
}

impl Identity for GossipIdentity {
    type Addr = Uid;

    fn renew(&self) -> Option<Self> {
        Some(Self { rejoins: self.rejoins.checked_add(1)?, ..*self })
    }

    fn addr(&self) -> Uid {
        self.uid
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.start, self.rejoins) > (adversary.start, adversary.rejoins)
    }
}

/// Encodes and decodes gossip packets.
#[derive(Clone, Copy, Debug)]
pub struct PacketCodec;

/// The error returned when a packet is malformed or its buffer is too small.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MalformedPacket;

impl fmt::Display for MalformedPacket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("malformed gossip packet or insufficient buffer space")
    }
}

impl std::error::Error for MalformedPacket {}

impl Codec<GossipIdentity> for PacketCodec {
    type Error = MalformedPacket;

    fn encode_header(
        &mut self,
        header: &Header<GossipIdentity>,
        mut buf: impl BufMut,
    ) -> Result<(), MalformedPacket> {
        if buf.remaining_mut() < 2 * IDENTITY_BYTES + 2 + 1 + IDENTITY_BYTES + 1 {
            return Err(MalformedPacket);
        }
        encode_identity(&mut buf, &header.src);
        buf.put_u16(header.src_incarnation);
        encode_identity(&mut buf, &header.dst);
        encode_message(&mut buf, &header.message);
        Ok(())
    }

    fn decode_header(
        &mut self,
        mut buf: impl Buf,
    ) -> Result<Header<GossipIdentity>, MalformedPacket> {
        Ok(Header {
            src: decode_identity(&mut buf)?,
            src_incarnation: buf.try_get_u16().map_err(|_| MalformedPacket)?,
            dst: decode_identity(&mut buf)?,
            message: decode_message(&mut buf)?,
        })
    }

    fn encode_member(
        &mut self,
        member: &foca::Member<GossipIdentity>,
        mut buf: impl BufMut,
    ) -> Result<(), MalformedPacket> {
        if buf.remaining_mut() < MEMBER_BYTES {
            return Err(MalformedPacket);
        }
        encode_identity(&mut buf, member.id());
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(
        &mut self,
        mut buf: impl Buf,
    ) -> Result<foca::Member<GossipIdentity>, MalformedPacket> {
        let name = decode_identity(&mut buf)?;
        let incarnation = buf.try_get_u16().map_err(|_| MalformedPacket)?;
        let state = match buf.try_get_u8() {
            Ok(0) => State::Alive,
            Ok(1) => State::Suspect,
            Ok(2) => State::Down,
            _ => return Err(MalformedPacket),
        };
        Ok(foca::Member::new(name, incarnation, state))
    }
}

fn encode_identity(buf: &mut impl BufMut, name: &GossipIdentity) {
    buf.put_u128(name.uid.0);
    buf.put_u64(name.start);
    buf.put_u32(name.rejoins);
}

fn decode_identity(buf: &mut impl Buf) -> Result<GossipIdentity, MalformedPacket> {
    Ok(GossipIdentity {
        uid: Uid(buf.try_get_u128().map_err(|_| MalformedPacket)?),
        start: buf.try_get_u64().map_err(|_| MalformedPacket)?,
        rejoins: buf.try_get_u32().map_err(|_| MalformedPacket)?,
    })
}

fn encode_message(buf: &mut impl BufMut, message: &Message<GossipIdentity>) {
    let (kind, number, third) = match message {
        Message::Ping(number) => (0, Some(number), None),
        Message::Ack(number) => (1, Some(number), None),
        Message::PingReq { target, probe_number } => (2, Some(probe_number), Some(target)),
        Message::IndirectPing { origin, probe_number } => (3, Some(probe_number), Some(origin)),
        Message::IndirectAck { target, probe_number } => (4, Some(probe_number), Some(target)),
        Message::ForwardedAck { origin, probe_number } => (5, Some(probe_number), Some(origin)),
        Message::Announce => (6, None, None),
        Message::Feed => (7, None, None),
        Message::Gossip => (8, None, None),
        Message::Broadcast => (9, None, None),
        Message::TurnUndead => (10, None, None),
    };
    buf.put_u8(kind);
    if let Some(number) = number {
        buf.put_u8(*number);
    }
    if let Some(third) = third {
        encode_identity(buf, third);
    }
}

fn decode_message(buf: &mut impl Buf) -> Result<Message<GossipIdentity>, MalformedPacket> {
    let kind = buf.try_get_u8().map_err(|_| MalformedPacket)?;
    let mut number = || buf.try_get_u8().map_err(|_| MalformedPacket);
    Ok(match kind {
        0 => Message::Ping(number()?),
        1 => Message::Ack(number()?),
        2 => Message::PingReq { probe_number: number()?, target: decode_identity(buf)? },
        3 => Message::IndirectPing { probe_number: number()?, origin: decode_identity(buf)? },
        4 => Message::IndirectAck { probe_number: number()?, target: decode_identity(buf)? },
        5 => Message::ForwardedAck { probe_number: number()?, origin: decode_identity(buf)? },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        _ => return Err(MalformedPacket),
    })
}

/// Validates a gossip packet received from node `from`, and returns a copy with all updates about
/// non-members removed. Fails if the packet is malformed, names a different sender, or is an
/// indirect probe that involves a non-member.
pub fn sanitize_packet(
    packet: &[u8],
    from: Uid,
    is_member: impl Fn(Uid) -> bool,
) -> Result<Vec<u8>, MalformedPacket> {
    if packet.len() > PACKET_BYTES_MAX {
        return Err(MalformedPacket);
    }
    let mut rest = packet;
    let header = PacketCodec.decode_header(&mut rest)?;
    let third = match &header.message {
        Message::PingReq { target: third, .. }
        | Message::IndirectPing { origin: third, .. }
        | Message::IndirectAck { target: third, .. }
        | Message::ForwardedAck { origin: third, .. } => Some(third.uid),
        _ => None,
    };
    if header.src.uid != from || !third.is_none_or(&is_member) {
        return Err(MalformedPacket);
    }
    let mut admitted = packet[..packet.len() - rest.len()].to_vec();
    if rest.is_empty() {
        return Ok(admitted);
    }
    let received = rest.try_get_u16().map_err(|_| MalformedPacket)?;
    let mut members = Vec::new();
    for _ in 0..received {
        let member = PacketCodec.decode_member(&mut rest)?;
        if is_member(member.id().uid) {
            members.push(member);
        }
    }
    if !rest.is_empty() {
        return Err(MalformedPacket);
    }
    admitted.put_u16(members.len() as u16);
    members.iter().try_for_each(|member| PacketCodec.encode_member(member, &mut admitted))?;
    Ok(admitted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use foca::Member;

    fn make_identity(uid: u128) -> GossipIdentity {
        GossipIdentity { uid: Uid(uid), start: 7, rejoins: 1 }
    }

    fn encode_test_packet(
        message: Message<GossipIdentity>,
        members: &[Member<GossipIdentity>],
    ) -> Vec<u8> {
        let mut packet = Vec::new();
        let header =
            Header { src: make_identity(1), src_incarnation: 3, dst: make_identity(2), message };
        PacketCodec.encode_header(&header, &mut packet).unwrap();
        packet.put_u16(members.len() as u16);
        members.iter().for_each(|member| PacketCodec.encode_member(member, &mut packet).unwrap());
        packet
    }

    #[test]
    fn packets_round_trip() {
        let (origin, target) = (make_identity(3), make_identity(3));
        let probe_number = 9;
        for message in [
            Message::Ping(200),
            Message::Ack(1),
            Message::PingReq { target, probe_number },
            Message::IndirectPing { origin, probe_number },
            Message::IndirectAck { target, probe_number },
            Message::ForwardedAck { origin, probe_number },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ] {
            let packet = encode_test_packet(message.clone(), &[]);
            let header = PacketCodec.decode_header(&packet[..]).unwrap();
            assert_eq!(
                (header.src, header.dst, header.message),
                (make_identity(1), make_identity(2), message)
            );
        }
        for state in [State::Alive, State::Suspect, State::Down] {
            let (member, mut bytes) = (Member::new(make_identity(5), 70, state), Vec::new());
            PacketCodec.encode_member(&member, &mut bytes).unwrap();
            assert_eq!(bytes.len(), MEMBER_BYTES);
            assert_eq!(PacketCodec.decode_member(&bytes[..]), Ok(member));
        }
    }

    #[test]
    fn updates_about_non_members_are_dropped() {
        let members = [
            Member::alive(make_identity(2)),
            Member::alive(make_identity(66)),
            Member::down(make_identity(3)),
        ];
        let is_member = |uid: Uid| uid.0 < 10;
        let received = encode_test_packet(Message::Gossip, &members);
        let kept = [members[0].clone(), members[2].clone()];
        assert_eq!(
            sanitize_packet(&received, Uid(1), is_member),
            Ok(encode_test_packet(Message::Gossip, &kept))
        );
        assert_eq!(
            sanitize_packet(&received, Uid(2), is_member),
            Err(MalformedPacket),
            "a packet with a different sender should be rejected"
        );
        let about = Message::PingReq { target: make_identity(66), probe_number: 1 };
        assert_eq!(
            sanitize_packet(&encode_test_packet(about, &[]), Uid(1), is_member),
            Err(MalformedPacket)
        );
    }

    #[test]
    fn truncated_or_oversized_packet_is_rejected() {
        let whole = encode_test_packet(
            Message::Gossip,
            &[Member::alive(make_identity(2)), Member::down(make_identity(3))],
        );
        let header = whole.len() - 2 - 2 * MEMBER_BYTES;
        for end in (0..whole.len()).filter(|end| *end != header) {
            assert_eq!(
                sanitize_packet(&whole[..end], Uid(1), |_| true),
                Err(MalformedPacket),
                "{end}"
            );
        }
        let long = [whole.clone(), vec![0]].concat();
        assert_eq!(sanitize_packet(&long, Uid(1), |_| true), Err(MalformedPacket));
        assert_eq!(
            sanitize_packet(&vec![0; PACKET_BYTES_MAX + 1], Uid(1), |_| true),
            Err(MalformedPacket)
        );
    }

    #[test]
    fn identity_with_higher_start_or_rejoin_count_wins_conflict() {
        let before = make_identity(1);
        let returned = before.renew().unwrap();
        let restarted = GossipIdentity { start: 8, rejoins: 0, ..before };
        assert!(returned.win_addr_conflict(&before) && restarted.win_addr_conflict(&returned));
        assert!(before.win_addr_conflict(&GossipIdentity::placeholder(Uid(1))));
        assert!(!before.win_addr_conflict(&returned));
    }
}
