//! Turns a restored or recovered state into a single-node cluster: either a new cluster, or the
//! successor of the old one (a takeover).

use std::collections::BTreeSet;

use ratoon_client::Profile;
use ratoon_core::FEATURES;
use ratoon_core::features::access::revocations::NO_KEY;
use ratoon_core::features::recovery::epochs::{self, ClusterIdentity, NewEpoch, Tail};
use ratoon_core::features::recovery::{self, lost_time};
use ratoon_core::store::{Genesis, StateError, read};
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::Authority;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{ClusterId, Failure, Index, Keyring, LostTime, Node};
use ratoon_net::{CertificateAuthority, Identity, advertised};
use ratoon_node::{make_first, read_state};
use ratoon_storage::{DataDir, StateDb};

use super::failure::{of_net, of_node, of_storage};
use super::others::{OldNodes, OtherTakeOvers, survey};
use super::{
    InitOptions, Initialized, begin_first_node, create_cluster, create_profile, endpoints,
    init_again, save_settings, storage_options, unix_time,
};
use crate::config::Config;

/// The highest plausible epoch, which no clock reaches before the year 2112. A higher epoch is
/// forged, and would exhaust the indexes.
const PLAUSIBLE_EPOCH_MAX: Index = 1 << 52;

/// What the operator has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Succession {
    /// Become a new cluster; see `ClusterIdentity::New`.
    NewCluster { keeps_stores: bool },
    /// Take over from the old cluster. With `is_forced`, even if an old node runs.
    TakeOver { is_forced: bool },
}

/// The cluster whose state continues.
pub(super) struct Predecessor {
    pub cluster: ClusterId,
    /// The certificate authorities that its nodes may have, newest first. A takeover needs at least
    /// one.
    pub authorities: Vec<Authority>,
    /// The highest index that it is known to have issued.
    pub last_index: Index,
    /// Its state comes from a backup, not from the disk of a node.
    pub is_restored: bool,
}

/// A state in a generation of the new data directory, which also has its packs.
pub(super) struct Inherited {
    pub generation: u64,
    pub db: StateDb,
    pub tail: Tail,
    pub lost_packs: BTreeSet<PackId>,
}

impl Predecessor {
    /// The first index of the successor. It is above every index that the predecessor is known to
    /// have issued, and above the epochs of the takeovers that are `replaced`.
    fn first_index(&self, db: &StateDb, replaced: &BTreeSet<Index>) -> Result<Index, StateError> {
        let applied = read::applied(&*db.view())?;
        let time = read::time(&*db.view())?;
        let last_replaced = replaced.range(..PLAUSIBLE_EPOCH_MAX).next_back().copied().unwrap_or(0);
        let last_known = self.last_index.max(applied).max(last_replaced);
        // Rival takeovers identify each other by epoch, so add jitter: epochs should differ even if
        // clocks agree.
        let microseconds = rand::random_range(0..1_000);
        Ok(epochs::first_index(last_known, unix_time().max(time.unix)) + microseconds)
    }

    /// Creates the node in `config.data`. `inherit` gets the id that the cluster will have. After a
    /// takeover, the caller must call `adopt_profile`, and show the result.
    pub async fn continue_in(
        &self,
        (config, options): (&Config, &InitOptions),
        succession: Succession,
        inherit: impl AsyncFnOnce(&DataDir, ClusterId) -> Result<Inherited, Failure>,
    ) -> Result<LostTime, Failure> {
        let keeps_stores = match succession {
            Succession::NewCluster { keeps_stores } => keeps_stores,
            Succession::TakeOver { is_forced } => {
                refuse_foreign_profile(options, self.cluster)?;
                return self.take_over(config, is_forced, inherit).await;
            }
        };
        let fill = async |data: &DataDir, genesis: &Genesis| {
            let Genesis { cluster, node, keyring, client, .. } = genesis.clone();
            let inherited = inherit(data, cluster).await?;
            let identity = ClusterIdentity::New { cluster, administrator: client, keeps_stores };
            let epoch = self.first_index(&inherited.db, &BTreeSet::new())?;
            inherited.begin_epoch(config, data, epoch, (node, keyring), identity)
        };
        create_cluster(config, options, fill).await?;
        Ok(LostTime::default())
    }

    async fn take_over(
        &self,
        config: &Config,
        is_forced: bool,
        inherit: impl AsyncFnOnce(&DataDir, ClusterId) -> Result<Inherited, Failure>,
    ) -> Result<LostTime, Failure> {
        let old_nodes = OldNodes::probe(self.cluster, &self.authorities).await;
        if !is_forced {
            old_nodes.require_stopped()?;
        }
        let data = begin_first_node(config)?;
        save_settings(&data, config)?;
        let inherited = inherit(&data, self.cluster).await?;
        let newest = &self.authorities[0];
        let mut others = OtherTakeOvers::find(&*inherited.db.view(), newest).await?;
        if self.is_restored {
            others.add_if_recent(&newest.take_over(), unix_time());
        }
        if !is_forced {
            others.require_known()?;
        }
        let lost_time = survey(&*inherited.db.view(), &old_nodes, &others)?;

        let epoch = self.first_index(&inherited.db, &others.epochs())?;
        let id = epochs::first_node(newest.keyring.as_ref().map_or(0, |keyring| keyring.last_node));
        let identity = Identity::founder(self.cluster, id).map_err(of_net)?;
        let take_over = recovery::take_over(epoch, unix_time(), &self.authorities)
            .with_lineage(&self.authorities, &others.epochs());
        let authority =
            CertificateAuthority::succeed(newest, &identity, take_over).map_err(of_net)?;
        let addresses = advertised(config.addresses(), &[], None);
        let node = Node { id, addresses, learner: false, lacks_packs: false, priority: 0 };
        let member = (node, authority.keyring().clone());
        inherited.begin_epoch(config, &data, epoch, member, ClusterIdentity::TakeOver)?;
        data.end_init().map_err(of_storage)?;
        // Write the identity last: it marks the directory as a node's.
        identity.create(&data.identity()).map_err(of_net)?;
        Ok(lost_time)
    }
}

impl Inherited {
    fn begin_epoch(
        self,
        config: &Config,
        data: &DataDir,
        epoch: Index,
        (node, keyring): (Node, Keyring),
        identity: ClusterIdentity,
    ) -> Result<(), Failure> {
        let Inherited { generation, db, tail, lost_packs } = self;
        let new = NewEpoch { epoch, node, keyring, identity, tail, lost_packs };
        db.write(&epochs::begin(&*db.view(), FEATURES, &new)?).map_err(StateError::from)?;
        make_first(data, generation, db, &storage_options(config)).map_err(of_node)
    }
}

fn refuse_foreign_profile(options: &InitOptions, cluster: ClusterId) -> Result<(), Failure> {
    match Profile::load_from(&options.config_directory, &options.profile) {
        Ok(known) if known.server_name == cluster.server_name() => Ok(()),
        _ => Profile::refuse_existing(&options.config_directory, &options.profile),
    }
}

/// Makes the profile reach the new node in `config.data`, which may have a new address. If there is no
/// profile, it creates one.
pub fn adopt_profile(config: &Config, options: &InitOptions) -> Result<Initialized, Failure> {
    if !init_again(config, options)?.has_profile {
        create_profile(config, options)?;
    }

    let mut made = init_again(config, options)?;
    let own = endpoints(config, &advertised(config.addresses(), &[], None));
    made.endpoints.retain(|endpoint| !own.contains(endpoint));
    made.endpoints.splice(..0, own);
    Profile::edit_file(&made.profile_path, |saved| saved.endpoints.clone_from(&made.endpoints))?;
    Ok(Initialized { is_new: true, ..made })
}

/// The names of the enabled administrators in the state in `config.data`.
pub fn administrators(config: &Config) -> Result<Vec<String>, Failure> {
    let state = read_state(&config.data, &storage_options(config)).map_err(of_storage)?;
    let Some(state) = state else { return Ok(Vec::new()) };
    let clients = read::clients(&*state.view())?;
    let administrators = clients.iter().filter(|it| it.is_administrator() && it.key != NO_KEY);
    Ok(administrators.map(|client| client.name.to_string()).collect())
}

/// Computes the risks of a takeover from the state in `config.data`, for a takeover that was
/// interrupted before it could show its result.
pub fn lost_time(config: &Config) -> Result<LostTime, Failure> {
    let state = read_state(&config.data, &storage_options(config)).map_err(of_storage)?;
    let Some(state) = state else { return Ok(LostTime::default()) };
    Ok(lost_time::survey(&*state.view(), FEATURES)?)
}
