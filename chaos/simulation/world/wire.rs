//! The connection between the two clusters. It is cut, delays calls, and loses them or their responses.

use std::sync::Arc;

use async_trait::async_trait;
use ratoon_core::features::mirrors::{Call, Wire};
use ratoon_core::host::{Host, Priority};

use super::{Environment, Site};

const LATE_MS_MAX: u64 = 10_000;

#[derive(Clone)]
pub struct FaultyWire {
    pub environment: Arc<Environment>,
    pub to: Site,
}

impl FaultyWire {
    /// Carries one message across the connection. Returns false if the message is lost.
    async fn carry(&self) -> bool {
        let environment = &self.environment;
        let ms_max = if environment.has_fault() { LATE_MS_MAX } else { 60 };
        environment.delay(1, ms_max).await;
        let is_cut = environment.lock().cut_until_us > environment.executor.now_us();
        !is_cut && !environment.has_fault()
    }

    fn some_host(&self) -> Option<Arc<dyn Host>> {
        let mut state = self.environment.lock();
        let running = state.hosts.iter().filter(|((site, _), _)| state.place_of(*site) == self.to);
        // A client fails over from a node that has no state, or that is quarantined.
        let serving = running.filter(|(_, host)| host.live().admitted_view().is_ok());
        let hosts: Vec<_> = serving.map(|(_, host)| host.clone()).collect();
        if hosts.is_empty() { None } else { Some(state.random.pick(&hosts).clone()) }
    }
}

#[async_trait]
impl Wire for FaultyWire {
    fn deliver(&self, call: Call) {
        let wire = self.clone();
        self.environment.spawn(async move {
            if wire.carry().await
                && let Some(host) = wire.some_host()
            {
                host.start(
                    Priority::Normal,
                    Box::pin({
                        let host = host.clone();
                        async move { call(host).await }
                    }),
                );
            }
        });
    }

    async fn carry_back(&self) -> bool {
        self.carry().await
    }
}
