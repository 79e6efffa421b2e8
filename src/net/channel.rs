//! The two channels between nodes, Raft and bulk, and their QUIC settings.
//!
//! Each channel has its own endpoint. One task handles all traffic of an endpoint over one socket,
//! so in a shared endpoint bulk data would delay heartbeats.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::{
    AsyncTimer, AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, EndpointConfig,
    MtuDiscoveryConfig, Runtime, TokioRuntime, TransportConfig, VarInt,
};
use ratoon_api::limits::{KIB, MIB};
use ratoon_model::limits;
use ratoon_snapshot_io::congestion::{self, ACK_EVERY_PACKETS, ACK_EVERY_PACKETS_MAX};
use slog::{Logger, info};
use socket2::{Domain, Protocol, Socket, Type};

use super::{Identity, NetError};

const QUIC_DATAGRAM_BYTES_MIN: u16 = 1_200;
const IPV6_UDP_HEADER_BYTES: u16 = 48;
/// Probes of one connection that wait to be sent, or to be answered.
const PROBE_QUEUE_BYTES_MAX: usize = 8 * KIB;
/// Unidirectional streams from a peer on one connection. Heartbeats use four new ones per second.
const UNI_STREAMS_MAX: u32 = 16;
/// Bidirectional streams from a peer on one Raft connection: its concurrent calls. A forwarded
/// command keeps one until it is committed, and the smallest admission window holds a few hundred.
const RAFT_BI_STREAMS_MAX: u32 = 1_024;
/// Receive window of one Raft connection.
const RAFT_CONNECTION_WINDOW_BYTES: usize = 48 * MIB;
/// Receive window of one bulk stream. At most 4 MiB: quinn closes a connection with 1024 gaps in
/// one stream, and a lossy path causes one for every five packets in flight.
const BULK_STREAM_WINDOW_BYTES: usize = 4 * MIB;
/// Receive window of one bulk connection: 640 MB/s at 50 ms, with enough streams.
const BULK_CONNECTION_WINDOW_BYTES: usize = 32 * MIB;
/// Unacknowledged bytes on one bulk connection.
const BULK_SEND_WINDOW_BYTES: usize = 32 * MIB;
const RAFT_SOCKET_BUFFER_BYTES: usize = MIB;
const BULK_SOCKET_BUFFER_BYTES: usize = 8 * MIB;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Channel {
    /// Raft messages and calls between nodes.
    Raft,
    /// Snapshots, packs, and the rows for repairs.
    Bulk,
}

impl Channel {
    /// ALPN protocol; an endpoint of the other channel rejects it.
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            Channel::Raft => b"ratoon-raft/3",
            Channel::Bulk => b"ratoon-bulk/3",
        }
    }

    pub(super) fn idle_timeout(self) -> Duration {
        match self {
            Channel::Raft => limits::RAFT_IDLE_TIMEOUT,
            Channel::Bulk => limits::BULK_IDLE_TIMEOUT,
        }
    }

    fn socket_buffer_bytes(self) -> usize {
        match self {
            Channel::Raft => RAFT_SOCKET_BUFFER_BYTES,
            Channel::Bulk => BULK_SOCKET_BUFFER_BYTES,
        }
    }

    /// Largest datagram received, and upper limit of path MTU discovery.
    fn datagram_bytes_max(self) -> u16 {
        match self {
            // 1500 minus the headers of IPv6 and UDP.
            Channel::Raft => 1452,
            Channel::Bulk => limits::BULK_DATAGRAM_BYTES_MAX,
        }
    }

    /// Settings of connections over loopback (`near`) and to other machines (`far`).
    pub(super) fn transports(self) -> Transports {
        let mut near = self.transport(ACK_EVERY_PACKETS_MAX);
        if self == Channel::Bulk {
            // The MTU of loopback is known. Discovery would not start while there is data to send,
            // and would take losses from full buffers for a smaller MTU.
            // If it cannot be read, the smallest size of QUIC fits.
            let fitting = loopback_datagram_bytes().unwrap_or(0);
            let bytes = fitting.clamp(QUIC_DATAGRAM_BYTES_MIN, self.datagram_bytes_max());
            near.initial_mtu(bytes).min_mtu(bytes);
        }
        Transports { near: Arc::new(near), far: Arc::new(self.far_transport()) }
    }

    pub(super) fn far_transport(self) -> TransportConfig {
        self.transport(ACK_EVERY_PACKETS)
    }

    fn transport(self, ack_every_packets: u32) -> TransportConfig {
        let mut config = TransportConfig::default();
        congestion::configure(&mut config, ack_every_packets);

        let idle = self.idle_timeout().try_into().expect("limits are small");
        let mut discovery = MtuDiscoveryConfig::default();
        discovery
            .upper_bound(self.datagram_bytes_max())
            // MTU discovery sometimes mistakes burst losses for a smaller path MTU. By default it
            // waits a minute before it tries a larger one again, which is too long.
            .black_hole_cooldown(Duration::from_secs(5));

        config
            .max_idle_timeout(Some(idle))
            .keep_alive_interval(Some(limits::KEEP_ALIVE_INTERVAL))
            // The first retransmission of a lost initial datagram happens after three times this
            // value.
            .initial_rtt(Duration::from_millis(100))
            .mtu_discovery_config(Some(discovery))
            .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
            .datagram_receive_buffer_size(Some(PROBE_QUEUE_BYTES_MAX))
            .datagram_send_buffer_size(PROBE_QUEUE_BYTES_MAX)
            .allow_spin(false);

        match self {
            Channel::Raft => config
                .max_concurrent_bidi_streams(RAFT_BI_STREAMS_MAX.into())
                .stream_receive_window(window(limits::RAFT_STREAM_WINDOW_BYTES))
                .receive_window(window(RAFT_CONNECTION_WINDOW_BYTES))
                .send_window(limits::RAFT_SEND_WINDOW_BYTES as u64),
            Channel::Bulk => config
                .max_concurrent_bidi_streams(limits::BULK_BI_STREAMS_MAX.into())
                .stream_receive_window(window(BULK_STREAM_WINDOW_BYTES))
                .receive_window(window(BULK_CONNECTION_WINDOW_BYTES))
                .send_window(BULK_SEND_WINDOW_BYTES as u64),
        };
        config
    }

    /// Returns the configuration of the channel's endpoint. The key for stateless resets is derived
    /// from the node's private key, so that it survives a restart: a peer learns of the restart
    /// with its next datagram, not after the idle timeout.
    pub(super) fn endpoint(self, identity: &Identity) -> EndpointConfig {
        let context = match self {
            Channel::Raft => "ratoon 2026-01 QUIC stateless reset, raft channel",
            Channel::Bulk => "ratoon 2026-01 QUIC stateless reset, bulk channel",
        };
        let reset_key = blake3::derive_key(context, identity.key().der());
        let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &reset_key);
        let mut config = EndpointConfig::new(Arc::new(key));
        config.cid_generator(|| Box::new(RandomConnectionIds));
        config
            .max_udp_payload_size(self.datagram_bytes_max())
            .expect("the limit lies within what QUIC allows");
        config
    }

    /// Binds a UDP socket to `listen`, with buffers as large as the system permits.
    pub(super) fn socket(
        self,
        listen: SocketAddr,
        logger: &Logger,
    ) -> Result<std::net::UdpSocket, NetError> {
        let socket = self
            .open_socket(listen)
            .map_err(|error| NetError::io(format!("listen on UDP {listen}"), error))?;
        let granted = socket.recv_buffer_size().unwrap_or(0);
        if granted < self.socket_buffer_bytes() {
            info!(logger, "the system granted smaller UDP buffers than requested";
                "listen" => %listen, "asked_bytes" => self.socket_buffer_bytes(),
                "granted_bytes" => granted, "hint" => "raise net.core.rmem_max and wmem_max");
        }
        Ok(socket.into())
    }

    fn open_socket(self, listen: SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
        if listen.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Smaller buffers only reduce throughput; `socket` logs the granted size.
        let _ = socket.set_recv_buffer_size(self.socket_buffer_bytes());
        let _ = socket.set_send_buffer_size(self.socket_buffer_bytes());
        socket.set_nonblocking(true)?;
        socket.bind(&listen.into())?;
        Ok(socket)
    }
}

/// Connection settings, selected by the peer's address.
#[derive(Clone)]
pub(super) struct Transports {
    near: Arc<TransportConfig>,
    far: Arc<TransportConfig>,
}

impl Transports {
    pub fn to(&self, address: SocketAddr) -> Arc<TransportConfig> {
        let near = address.ip().to_canonical().is_loopback();
        if near { self.near.clone() } else { self.far.clone() }
    }
}

/// The largest datagram that the loopback device carries. In some containers it has an MTU of 1,500.
fn loopback_datagram_bytes() -> io::Result<u16> {
    let probe = std::net::UdpSocket::bind("127.0.0.1:0")?;
    probe.connect(probe.local_addr()?)?;
    let mtu = u16::try_from(rustix::net::sockopt::ip_mtu(&probe)?).unwrap_or(u16::MAX);
    Ok(mtu.saturating_sub(IPV6_UDP_HEADER_BYTES))
}

fn window(bytes: usize) -> VarInt {
    VarInt::from_u64(bytes as u64).expect("limits are small")
}

/// Random connection ids. quinn's default ids depend on a key that changes at each restart, and
/// packets with ids of an older key are ignored instead of answered with a stateless reset.
struct RandomConnectionIds;

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Runs all tasks of an endpoint on the runtime in which it was bound. By default, quinn runs a
/// connection on the runtime that opened it.
#[derive(Debug)]
pub(super) struct ChannelRuntime {
    pub handle: tokio::runtime::Handle,
}

impl Runtime for ChannelRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _context = self.handle.enter();
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        // The task ends with its endpoint or connection and is not joined.
        drop(self.handle.spawn(future));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _context = self.handle.enter();
        TokioRuntime.wrap_udp_socket(socket)
    }
}
