//! QUIC over a network link with packet loss and outages.

use ratoon_snapshot::testing::quic::SelfSigned;
use ratoon_snapshot::testing::udp::{Direction, Link, Proxy, ProxyOptions};
use ratoon_snapshot::transport::quic;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_outlasts_loss_and_a_cut_that_ends_its_connection() {
    let root = tempfile::tempdir().unwrap();
    let identity = SelfSigned::generate().unwrap();
    let (endpoint, connector) = identity.endpoint().unwrap();
    let listen = "127.0.0.1:0".parse().unwrap();
    let options = ProxyOptions { listen, target: endpoint.local_addr().unwrap(), seed: 1 };
    let proxy = Proxy::start(options).await.unwrap();
    let config = Config::new(1, proxy.local_address().to_string(), root.path().join("1"));
    let source = Transfers::start(config, connector).await.unwrap();
    tokio::spawn(quic::serve(endpoint, source.clone()));

    let (endpoint, connector) = identity.endpoint().unwrap();
    let receiver =
        Transfers::start(Config::new(2, "unused", root.path().join("2")), connector).await.unwrap();
    let set_link = |cut| {
        for direction in Direction::BOTH {
            let link = Link { cut, loss: 0.03, ..Link::new(40.0, 20) };
            proxy.set_link(endpoint.local_addr().unwrap(), direction, link);
        }
    };
    set_link(false);
    let tree = files(&[("file", 12 * MIB)]);
    let pulling = receiver.pull(source.offer(&save(&source, 1, &tree), 2).unwrap());
    let cutting = async {
        until_staged(&receiver, 5 * MIB).await;
        set_link(true);
        until(|| stall_reason(&receiver).contains("unreachable")).await;
        set_link(false);
    };
    assert_is(&tokio::join!(pulling, cutting).0.unwrap(), &tree);
    let counters = proxy.counters(Direction::ToClient);
    assert!(
        counters.dropped_by_loss > 0 && counters.payload_bytes < 16 * MIB as u64,
        "{counters:?}"
    );
}
