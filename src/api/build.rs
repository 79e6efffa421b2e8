//! Generates the messages of the public API, its descriptors, and the table of its methods.

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let mut compiler = compile(&["ratoon/v1"])?;
    let rpcs = Rpc::all(&compiler.descriptor_pool())?;
    let rows: String = rpcs.iter().map(|rpc| format!("<{}>::METHOD,\n", rpc.request())).collect();
    let requests: String = rpcs.iter().map(request).collect();
    let table = format!("/// All methods.\npub const METHODS: &[&Method] = &[{rows}];\n");
    generate("methods.rs", table + &requests)?;

    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]).enable_type_names();
    config.compile_fds(compiler.file_descriptor_set())?;

    generate("documented.bin", compiler.encode_file_descriptor_set())?;
    let plain = compiler.include_source_info(false).file_descriptor_set();
    generate("descriptors.bin", prost::Message::encode_to_vec(&plain))
}

/// Implements `Rpc`, and `WriteRequest` if the request has a session.
fn request(rpc: &Rpc) -> String {
    let Rpc { method, .. } = rpc;
    let request = rpc.request();
    let rules =
        ["idempotent", "unordered", "working_mib"].map(|it| format!("{it}: {}", rpc.rule(it)));

    let mut code = format!(
        "impl Rpc for {request} {{
            type Response = {response};
            const METHOD: &Method = &Method {{
                service: {service:?}, name: {name:?}, path: \"/{service}/{name}\",
                access: Access::{access}, effect: Effect::{effect}, pace: Pace::{pace}, {rules},
                streams_requests: {streams_requests}, streams_responses: {streams_responses},
                session_field: {session:?}, consistency_field: {consistency:?},
            }};
        }}\n",
        response = rpc.response(),
        service = method.parent_service().full_name(),
        name = method.name(),
        access = rpc.rule("access"),
        effect = rpc.rule("effect"),
        pace = rpc.rule("pace"),
        rules = rules.join(", "),
        streams_requests = method.is_client_streaming(),
        streams_responses = method.is_server_streaming(),
        session = rpc.field_of("SessionSequence"),
        consistency = rpc.field_of("Consistency"),
    );

    if rpc.field_of("SessionSequence").is_some() {
        code += &format!(
            "impl WriteRequest for {request} {{
                fn session_mut(&mut self) -> &mut Option<v1::SessionSequence> {{ &mut self.session }}
            }}\n"
        );
    }

    code
}
