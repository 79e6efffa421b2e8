// Included by the build scripts: parses the `.proto` files with protox, which does not need protoc.

use heck::{ToSnakeCase, ToUpperCamelCase};
use protox::prost_reflect::{DescriptorPool, DynamicMessage, Kind, MethodDescriptor, ReflectMessage};

type Built<T> = Result<T, Box<dyn std::error::Error>>;

/// Parses all files in these directories below `proto/`, with their imports.
#[allow(clippy::disallowed_methods, reason = "a build script reads the source")]
fn compile(directories: &[&str]) -> Built<protox::Compiler> {
    // A build script runs in the directory of its crate.
    let is_root = |root: &&str| std::path::Path::new(root).join("compile.rs").exists();
    let root = ["../../proto", "../../../proto"].into_iter().find(is_root).ok_or("no proto/")?;
    let mut files = Vec::new();
    for directory in directories {
        println!("cargo:rerun-if-changed={root}/{directory}");
        for entry in std::fs::read_dir(format!("{root}/{directory}"))? {
            files.push(entry?.path());
        }
    }
    files.sort();

    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    Ok(compiler)
}

#[allow(dead_code, clippy::disallowed_methods, reason = "a build script writes the generated code")]
fn generate(name: &str, content: impl AsRef<[u8]>) -> Built<()> {
    Ok(std::fs::write(format!("{}/{name}", std::env::var("OUT_DIR")?), content)?)
}

/// A method of the API, with its `MethodRules` from `options.proto`.
#[allow(dead_code, reason = "each build script uses a part")]
struct Rpc {
    method: MethodDescriptor,
    rules: DynamicMessage,
}

#[allow(dead_code, reason = "each build script uses a part")]
impl Rpc {
    fn all(pool: &DescriptorPool) -> Built<Vec<Rpc>> {
        let option = pool.get_extension_by_name("ratoon.v1.rules").ok_or("no options.proto")?;
        let mut all = Vec::new();
        for method in pool.services().flat_map(|service| Vec::from_iter(service.methods())) {
            let rules = method.options().get_extension(&option).as_message().cloned();
            let rpc = Rpc { method, rules: rules.ok_or("the rules are not a message")? };
            rpc.validate().map_err(|problem| format!("rpc {}: {problem}", rpc.method.name()))?;
            all.push(rpc);
        }
        Ok(all)
    }

    fn validate(&self) -> Result<(), &'static str> {
        if !["access", "effect"].iter().all(|rule| self.rules.has_field_by_name(rule)) {
            return Err("it needs `option (rules)` with `access` and `effect`");
        }
        let is_write = self.rule("effect") != "Read" && self.is_unary();
        if self.command().is_some() && !(is_write && self.field_of("SessionSequence").is_some()) {
            return Err("a `command` is a unary write, whose request has a SessionSequence");
        }
        Ok(())
    }

    /// The value of a rule as Rust: a number, a boolean, or the name of a variant.
    fn rule(&self, name: &str) -> String {
        let field = self.rules.descriptor().get_field_by_name(name).expect("it is a rule");
        let value = self.rules.get_field(&field);
        match (field.kind(), value.as_enum_number()) {
            (Kind::Enum(values), Some(number)) => {
                values.get_value(number).expect("it was parsed").name().to_upper_camel_case()
            }
            _ => value.to_string(),
        }
    }

    /// The number of the request in the Raft log; `None` if it is not logged as it is.
    fn command(&self) -> Option<i32> {
        self.rule("command").parse().ok().filter(|number| *number > 0)
    }

    /// The number of the request's field that has this message type.
    fn field_of(&self, message: &str) -> Option<u32> {
        let has_type = |kind: Kind| kind.as_message().is_some_and(|it| it.name() == message);
        let found = self.method.input().fields().find(|field| has_type(field.kind()));
        found.map(|field| field.number())
    }

    fn is_unary(&self) -> bool {
        !self.method.is_client_streaming() && !self.method.is_server_streaming()
    }

    fn function(&self) -> String {
        self.method.name().to_snake_case()
    }

    fn request(&self) -> String {
        format!("v1::{}", self.method.input().name())
    }

    fn response(&self) -> String {
        format!("v1::{}", self.method.output().name())
    }
}
