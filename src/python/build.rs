//! Generates the Python source of the API's messages and unary methods, and derives the blocking API
//! from the one for asyncio, so that the two cannot differ. `pyproject.toml` adds them to the package.

use protox::prost_reflect::{FieldDescriptor, FileDescriptor, MessageDescriptor};
use regex::Regex;

include!("../../proto/compile.rs");

const MESSAGES_HEAD: &str = r#""""The messages of the API, as dictionaries. It is generated from `proto/ratoon/v1`.

A response has every key. In a request, what is left out is zero, empty or absent.
"""

from typing import Literal, Optional, TypedDict, Union
"#;

const METHODS_HEAD: &str = r#""""The methods of the API. It is generated from `proto/ratoon/v1`."""

from types import EllipsisType
from typing import Any, Optional, Union

from . import v1
from ._io_async import run
from ._location import Connection


class AsyncApi:
    """Every unary method of the API, with the same retries and sessions as the other calls."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def _call(self, method: str, request: dict[str, Any], /) -> Any:
        return await run(self._connection.native.call(method, request))
"#;

const ASYNC_API: &str = "ratoon/_api_async.py";

/// Patterns in a module for asyncio, and what replaces them in its blocking twin.
const BLOCKING: [(&str, &str); 8] = [
    (
        r"\A.*",
        r#""""The blocking API. It is generated from the one for asyncio: do not edit it.""""#,
    ),
    (r"\basync (def|with|for)\b", "$1"),
    (r"\bawait ", ""),
    (r"\bAsync([A-Z])", "$1"),
    (r"__a(enter|exit|iter|next)__", "__${1}__"),
    (r"\b_(io|rpc)_async\b", "_${1}_blocking"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\baclose\b", "close"),
];

fn main() -> Built<()> {
    let pool = compile(&["ratoon/v1"])?.descriptor_pool();
    let mut types = MESSAGES_HEAD.to_owned();
    for values in pool.all_enums().filter(|it| it.package_name() == "ratoon.v1") {
        let names = Vec::from_iter(values.values().map(|value| format!("{:?}", value.name())));
        types += &format!("\n{} = Literal[{}]\n", type_name(values.full_name()), names.join(", "));
    }
    let is_of_api = |it: &MessageDescriptor| it.package_name() == "ratoon.v1" && !it.is_map_entry();
    types.extend(pool.all_messages().filter(is_of_api).map(|it| message(&it)));
    generate("v1.py", types)?;

    let unary = Rpc::all(&pool)?.into_iter().filter(Rpc::is_unary);
    let methods: String = unary.map(|rpc| method(&rpc)).collect();
    let methods = METHODS_HEAD.to_owned() + &methods;
    generate("_rpc_async.py", methods.clone())?;
    generate("_rpc_blocking.py", blocking(methods)?)?;

    println!("cargo::rerun-if-changed={ASYNC_API}");
    generate("_api_blocking.py", blocking(std::fs::read_to_string(ASYNC_API)?)?)
}

fn blocking(mut source: String) -> Built<String> {
    for (pattern, replacement) in BLOCKING {
        source = Regex::new(pattern)?.replace_all(&source, replacement).into_owned();
    }
    Ok(source)
}

/// A class could not have the field `from`.
fn message(message: &MessageDescriptor) -> String {
    let name = type_name(message.full_name());
    let fields = message.fields().map(|field| {
        let kind = type_of(&field, "");
        let kind = if field.supports_presence() { format!("Optional[{kind}]") } else { kind };
        format!("    {:?}: {kind:?},\n", field.name())
    });
    format!("\n{name} = TypedDict({name:?}, {{\n{}}}, total=False)\n", fields.collect::<String>())
}

fn method(rpc: &Rpc) -> String {
    let Rpc { method, .. } = rpc;
    let mut text = comment(&method.parent_file(), method.path(), "");
    let mut parameters = String::new();
    let mut entries = String::new();
    for field in method.input().fields() {
        let name = field.name();
        let parameter = if name == "from" { "from_" } else { name };
        let kind = match type_of(&field, "v1.").as_str() {
            "v1.CollectionName" => "Union[v1.CollectionName, str]".to_owned(),
            kind => kind.to_owned(),
        };
        let star = if parameters.is_empty() { "        *,\n" } else { "" };
        // `message_from` refuses None for a precondition.
        let declaration = match name {
            "condition" | "if_unchanged_since" => format!("Union[{kind}, EllipsisType] = ..."),
            _ => format!("Optional[{kind}] = None"),
        };
        parameters += &format!("{star}        {parameter}: {declaration},\n");
        entries += &format!("{name:?}: {parameter}, ");
        text += &comment(&field.parent_file(), field.path(), &format!("\n        {parameter}:\n"));
    }

    let (function, response) = (rpc.function(), method.output());
    format!(
        "\n    async def {function}(\n        self,\n{parameters}    ) -> v1.{response}:
        r\"\"\"\n{text}        \"\"\"
        response: v1.{response} = await self._call({name:?}, {{{entries}}})
        return response\n",
        response = response.name(),
        name = method.name(),
    )
}

/// The lines of a comment for a docstring, after `title`; empty if there is no comment.
fn comment(file: &FileDescriptor, path: &[i32], title: &str) -> String {
    let locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
    let comments =
        locations.filter(|it| it.path == path).flat_map(|it| it.leading_comments().lines());
    let indent = if title.is_empty() { 7 } else { 11 };
    let lines: String = comments.map(|line| format!("{:indent$}{line}\n", "")).collect();
    if lines.is_empty() { lines } else { title.to_owned() + &lines }
}

fn type_of(field: &FieldDescriptor, module: &str) -> String {
    let single = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let key = type_of(&entry.map_entry_key_field(), module);
            return format!("dict[{key}, {}]", type_of(&entry.map_entry_value_field(), module));
        }
        Kind::Message(message) => module.to_owned() + &type_name(message.full_name()),
        Kind::Enum(values) => module.to_owned() + &type_name(values.full_name()),
        Kind::Bool => "bool".to_owned(),
        Kind::String => "str".to_owned(),
        Kind::Bytes => "bytes".to_owned(),
        Kind::Double | Kind::Float => "float".to_owned(),
        _ => "int".to_owned(),
    };
    if field.is_list() { format!("list[{single}]") } else { single }
}

/// `ratoon.v1.Event.Kind` becomes `EventKind`.
fn type_name(full_name: &str) -> String {
    full_name.trim_start_matches("ratoon.v1.").replace('.', "")
}
