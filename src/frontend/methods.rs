//! The rules by which the pipeline admits a request. Those of the API's methods follow from their
//! options in the `.proto` files.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use ratoon_api::rpc;
pub(super) use ratoon_api::rpc::{Access, Effect};
use ratoon_model::limits::{self, MIB};
use ratoon_node::meters::trace::Pace;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Method {
    /// The name of the service, with its package.
    pub service: &'static str,
    pub name: &'static str,
    /// The label of the method in metrics.
    pub label: &'static str,
    pub pace: Pace,
    /// The pipeline checks the grants of the whole cluster. Permissions in a namespace are left to
    /// the service or the command, which know what the request concerns.
    pub access: Access,
    pub effect: Effect,
    /// Timeout until the response begins.
    pub timeout: Duration,
    /// The largest message of a request.
    pub message_bytes_max: usize,
    /// The memory that the method needs in addition to one page of records. It is reserved before
    /// the work begins.
    pub working_bytes: usize,
    /// Whether the request is a stream, which the service may stop reading while the client goes on
    /// sending.
    pub streams_requests: bool,
}

impl Method {
    /// The rules for a request until its method is known.
    pub const UNKNOWN: Method = Method::of_clients("", "unknown", Effect::Read);

    /// Returns the default rules, for a method that clients may call.
    pub const fn of_clients(service: &'static str, name: &'static str, effect: Effect) -> Method {
        Method {
            service,
            name,
            label: name,
            pace: Pace::Prompt,
            access: Access::Client,
            effect,
            timeout: limits::API_REQUEST_TIMEOUT,
            message_bytes_max: limits::GRPC_MESSAGE_BYTES_MAX,
            working_bytes: 0,
            streams_requests: false,
        }
    }

    pub fn of(declared: &rpc::Method) -> Method {
        let method = Method {
            access: declared.access,
            message_bytes_max: message_bytes_max(declared.service),
            working_bytes: declared.working_mib * MIB,
            // A multiplexed stream is always read, and each of its requests has its own budget.
            streams_requests: declared.streams_requests && declared.name != "Multiplex",
            ..Method::of_clients(declared.service, declared.name, declared.effect)
        };
        match declared.pace {
            rpc::Pace::Prompt => method,
            rpc::Pace::Waiting => Method { pace: Pace::Open, ..method },
            rpc::Pace::Long => {
                Method { pace: Pace::Open, timeout: limits::API_LONG_REQUEST_TIMEOUT, ..method }
            }
            rpc::Pace::Unlimited => method.without_deadline(),
        }
    }

    /// Lifts the deadline, for a method that transfers the content of a file. The only limit that
    /// then matters is the time between two pieces.
    pub fn without_deadline(self) -> Method {
        Method { pace: Pace::Open, timeout: Duration::from_hours(24), ..self }
    }

    /// Returns the path of the method, for the server log.
    pub fn path(&self) -> String {
        match self.service {
            "" => self.name.to_owned(),
            service => format!("/{service}/{}", self.name),
        }
    }
}

fn message_bytes_max(service: &str) -> usize {
    match service {
        // It is open to anonymous clients.
        "ratoon.v1.Enrollment" => limits::ENROLLMENT_MESSAGE_BYTES_MAX,
        "ratoon.v1.Files" | "ratoon.v1.Backups" => 4 * MIB,
        _ => limits::GRPC_MESSAGE_BYTES_MAX,
    }
}

/// The standard services of gRPC. A client without generated code needs reflection to renew its
/// certificate.
const STANDARD: [(&str, &str, Access); 4] = [
    ("grpc.health.v1.Health", "Check", Access::Anyone),
    ("grpc.health.v1.Health", "Watch", Access::Client),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo", Access::RegisteredKey),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo", Access::RegisteredKey),
];

/// All methods of gRPC by path, `/package.Service/Method`.
pub(super) static METHODS: LazyLock<BTreeMap<String, Method>> = LazyLock::new(|| {
    let standard = STANDARD.map(|(service, name, access)| Method {
        access,
        label: service,
        streams_requests: service.starts_with("grpc.reflection"),
        ..Method::of_clients(service, name, Effect::Read)
    });
    let own = rpc::METHODS.iter().copied().map(Method::of);
    own.chain(standard).map(|method| (method.path(), method)).collect()
});
