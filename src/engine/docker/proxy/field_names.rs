//! Reads a request's JSON as Go does, so that the proxy sees what dockerd would see. A field's name matches in any
//! case. Of repeated fields, objects are merged, and otherwise the last one counts.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The fields of requests that the proxy reads or writes: those with a struct or a list of them, and the others. The
/// keys of maps such as `Labels` are data, and keep their case.
const STRUCT_FIELDS: &str =
    "Config ConfigFrom ContainerSpec EndpointSpec HostConfig IPAM Mounts Networks Ports TaskTemplate";
const OTHER_FIELDS: &str = "AuxiliaryAddresses Binds ConfigOnly Driver IPRange Ingress Internal Labels Mode Name \
                            Network Options Protocol PublishMode PublishedPort Scope Source Subnet Target TargetPort";

/// Parses a request, and spells the known fields as Docker's API reference does.
pub(super) fn parse(bytes: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(bytes).map(|GoStruct(value)| value)
}

/// A struct, a list of structs, or null.
struct GoStruct(Value);

impl<'de> Deserialize<'de> for GoStruct {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<GoStruct, D::Error> {
        deserializer.deserialize_any(GoStructVisitor).map(GoStruct)
    }
}

struct GoStructVisitor;

impl<'de> Visitor<'de> for GoStructVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            let (name, value) = match find(STRUCT_FIELDS, &key) {
                Some(name) => (name, map.next_value::<GoStruct>()?.0),
                None => (find(OTHER_FIELDS, &key).unwrap_or(&key), map.next_value()?),
            };
            merge(fields.entry(name).or_insert(Value::Null), value);
        }
        Ok(fields.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(GoStruct(item)) = list.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    // Values of other types pass, since dockerd ignores a field that this call does not have.
    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }
}

fn find(fields: &'static str, key: &str) -> Option<&'static str> {
    // Unicode folds the long s and the Kelvin sign to ASCII letters.
    let key = key.replace('\u{17f}', "s").replace('\u{212a}', "k");
    fields.split(' ').find(|field| field.eq_ignore_ascii_case(&key))
}

fn merge(old: &mut Value, new: Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                merge(old.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::String(_) | Value::Number(_) | Value::Bool(_), Value::Null) => {}
        (old, new) => *old = new,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_match_in_any_case_and_data_keeps_its_own() {
        for (typed, expected) in [
            ("{'name':'a','DRIVER':'overlay'}", "{'Name':'a','Driver':'overlay'}"),
            ("{'driver':'bridge','Driver':'overlay','dRiver':null}", "{'Driver':'overlay'}"),
            ("{'labels':{'name':'a'},'Label\u{17f}':{'Name':'b'}}", "{'Labels':{'name':'a','Name':'b'}}"),
            ("{'endpointspec':{'ports':[{'targetport':80}]}}", "{'EndpointSpec':{'Ports':[{'TargetPort':80}]}}"),
            ("{'hostconfig':{'sysctls':{'mode':'1'}}}", "{'HostConfig':{'sysctls':{'mode':'1'}}}"),
            ("{'ipam':null,'ports':['80',1,-1,0.5,true]}", "{'IPAM':null,'Ports':['80',1,-1,0.5,true]}"),
        ] {
            let [typed, expected] = [typed, expected].map(|text| text.replace('\'', "\""));
            assert_eq!(parse(typed.as_bytes()).unwrap(), expected.parse::<Value>().unwrap(), "{typed}");
        }
    }
}
