//! Converts any message of the API from and to a dictionary, as `ratoon/v1.py` declares it.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor};
use prost_reflect::{ReflectMessage, Value};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyDict};
use ratoon_api::proto::invalid;
use ratoon_api::types::CollectionName;
use ratoon_api::v1;

use crate::data::exception;

/// Builds a message. `...` leaves a field out, and so does `None`, unless the field is a
/// precondition. A collection may be named by `NAMESPACE/NAME`.
pub fn message_from(
    descriptor: MessageDescriptor,
    object: &Bound<'_, PyAny>,
) -> PyResult<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor.clone());
    if descriptor.name() == "CollectionName"
        && let Ok(text) = object.extract::<String>()
    {
        let name: CollectionName = text.parse().map_err(|it| exception(object.py(), &it))?;
        message.transcode_from(&v1::CollectionName::from(&name)).expect("it is of this type");
        return Ok(message);
    }

    for (name, value) in object.cast::<PyDict>()?.iter() {
        let name: String = name.extract()?;
        if value.is_none() && matches!(name.as_str(), "condition" | "if_unchanged_since") {
            let failure =
                invalid(format!("`{name}` is None")).hint("omit it if the write does not need it");
            return Err(exception(object.py(), &failure));
        }
        if value.is_none() || value.is(object.py().Ellipsis()) {
            continue;
        }

        let refusal =
            |problem| PyTypeError::new_err(format!("{}.{name}: {problem}", descriptor.name()));
        let field = descriptor.get_field_by_name(&name);
        let field = field.ok_or_else(|| refusal("there is no such field".to_owned()))?;
        // Protobuf would silently keep the last one.
        if field.containing_oneof().is_some_and(|it| it.fields().any(|it| message.has_field(&it))) {
            return Err(refusal("it excludes another field that is set".to_owned()));
        }

        let value = field_from(&field, &value).map_err(|error| {
            let is_of_type = error.is_instance_of::<PyTypeError>(object.py());
            if is_of_type { refusal(error.value(object.py()).to_string()) } else { error }
        })?;
        message.set_field(&field, value);
    }
    Ok(message)
}

fn field_from(field: &FieldDescriptor, object: &Bound<'_, PyAny>) -> PyResult<Value> {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let pairs = object.cast::<PyDict>()?.iter().map(|(key, value)| {
                let key = field_from(&entry.map_entry_key_field(), &key)?.into_map_key();
                Ok((
                    key.expect("it has the type of a key"),
                    field_from(&entry.map_entry_value_field(), &value)?,
                ))
            });
            Ok(Value::Map(pairs.collect::<PyResult<_>>()?))
        }
        kind if field.is_list() => {
            let items: Vec<Bound<'_, PyAny>> = object.extract()?;
            Ok(Value::List(
                items.iter().map(|it| value_from(kind.clone(), it)).collect::<PyResult<_>>()?,
            ))
        }
        kind => value_from(kind, object),
    }
}

fn value_from(kind: Kind, object: &Bound<'_, PyAny>) -> PyResult<Value> {
    Ok(match kind {
        Kind::Message(descriptor) => Value::Message(message_from(descriptor, object)?),
        Kind::Enum(values) => {
            let name: String = object.extract()?;
            let unknown = || PyValueError::new_err(format!("{name:?} is no {}", values.name()));
            Value::EnumNumber(values.get_value_by_name(&name).ok_or_else(unknown)?.number())
        }
        Kind::Bool => Value::Bool(object.extract()?),
        Kind::String => Value::String(object.extract()?),
        Kind::Bytes => Value::Bytes(object.extract::<PyBackedBytes>()?.to_vec().into()),
        Kind::Double => Value::F64(object.extract()?),
        Kind::Float => Value::F32(object.extract()?),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(object.extract()?),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(object.extract()?),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(object.extract()?),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(object.extract()?),
    })
}

/// The dictionary has every field. One that is absent is `None`.
pub fn dictionary_of(py: Python<'_>, message: &DynamicMessage) -> PyResult<Py<PyAny>> {
    let dictionary = PyDict::new(py);
    for field in message.descriptor().fields() {
        let is_absent = field.supports_presence() && !message.has_field(&field);
        let value = (!is_absent).then(|| object_of(py, &field.kind(), &message.get_field(&field)));
        dictionary.set_item(field.name(), value.transpose()?)?;
    }
    dictionary.into_py_any(py)
}

fn object_of(py: Python<'_>, kind: &Kind, value: &Value) -> PyResult<Py<PyAny>> {
    match value {
        Value::Message(message) => dictionary_of(py, message),
        Value::List(items) => {
            let items = items.iter().map(|item| object_of(py, kind, item));
            items.collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        }
        Value::Map(entries) => {
            let kind = kind.as_message().expect("a map has entries").map_entry_value_field().kind();
            let dictionary = PyDict::new(py);
            for (key, value) in entries {
                let key = object_of(py, &kind, &MapKey::clone(key).into())?;
                dictionary.set_item(key, object_of(py, &kind, value)?)?;
            }
            dictionary.into_py_any(py)
        }
        // A value that only a newer release knows is a number.
        Value::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
            Some(value) => value.name().into_py_any(py),
            None => number.into_py_any(py),
        },
        Value::Bytes(bytes) => PyBytes::new(py, bytes).into_py_any(py),
        Value::String(text) => text.into_py_any(py),
        Value::Bool(value) => value.into_py_any(py),
        Value::F64(value) => value.into_py_any(py),
        Value::F32(value) => value.into_py_any(py),
        Value::U64(value) => value.into_py_any(py),
        Value::U32(value) => value.into_py_any(py),
        Value::I64(value) => value.into_py_any(py),
        Value::I32(value) => value.into_py_any(py),
    }
}
