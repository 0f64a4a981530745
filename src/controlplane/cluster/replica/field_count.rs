//! Counts the fields of an entry, for its cost in the budget.
//!
//! A field is a string, a length, a variant's index, or a number of more than one byte. All versions must count alike:
//! otherwise, the hosts of a mixed cluster would evict different entries.

use std::fmt::Error;

use serde::ser::{self, Serialize, Serializer};

pub(super) fn count_fields(value: &impl Serialize) -> usize {
    let mut counter = FieldCounter { fields: 0 };
    // The counter never fails, and a value that refuses to be serialized cannot be stored or sent either.
    let _ = value.serialize(&mut counter);
    counter.fields
}

struct FieldCounter {
    fields: usize,
}

impl FieldCounter {
    fn add(&mut self, fields: usize) -> Result<&mut FieldCounter, Error> {
        self.fields += fields;
        Ok(self)
    }
}

/// Methods of [`Serializer`] that add a fixed number of fields, whatever their arguments.
macro_rules! count_as {
    ($($method:ident($($argument:ty),*) -> $output:ty = $fields:literal;)*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$output, Error> {
            self.add($fields).map(Into::into)
        }
    )*};
}

/// Ends a value that has no parts.
impl From<&mut FieldCounter> for () {
    fn from(_: &mut FieldCounter) {}
}

impl Serializer for &mut FieldCounter {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    count_as! {
        serialize_bool(bool) -> () = 0;
        serialize_u8(u8) -> () = 0;
        serialize_i8(i8) -> () = 0;
        serialize_none() -> () = 0;
        serialize_unit() -> () = 0;
        serialize_unit_struct(&'static str) -> () = 0;
        serialize_tuple(usize) -> Self = 0;
        serialize_tuple_struct(&'static str, usize) -> Self = 0;
        serialize_struct(&'static str, usize) -> Self = 0;

        serialize_u16(u16) -> () = 1;
        serialize_u32(u32) -> () = 1;
        serialize_u64(u64) -> () = 1;
        serialize_u128(u128) -> () = 1;
        serialize_i16(i16) -> () = 1;
        serialize_i32(i32) -> () = 1;
        serialize_i64(i64) -> () = 1;
        serialize_i128(i128) -> () = 1;
        serialize_f32(f32) -> () = 1;
        serialize_f64(f64) -> () = 1;
        serialize_seq(Option<usize>) -> Self = 1;
        serialize_map(Option<usize>) -> Self = 1;
        serialize_unit_variant(&'static str, u32, &'static str) -> () = 1;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Self = 1;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Self = 1;

        // The length and the content.
        serialize_char(char) -> () = 2;
        serialize_str(&str) -> () = 2;
        serialize_bytes(&[u8]) -> () = 2;
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.add(1)?)
    }

    /// As postcard, so that addresses and ids take their binary form.
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// A value with parts has the fields of those parts.
macro_rules! count_parts {
    ($($compound:ident { $($method:ident($($name:ty)?)),+ })*) => {$(
        impl ser::$compound for &mut FieldCounter {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Result<(), Error> {
                part.serialize(&mut **self)
            })+

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

count_parts! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    use super::*;

    #[derive(serde::Serialize)]
    enum Shape {
        Unit,
        Newtype(u16),
        Tuple(u8, u64),
        Struct { flag: bool, text: Option<String> },
    }

    /// The numbers count the slices that postcard 1 writes. All hosts of a cluster must arrive at the same.
    #[test]
    fn fields_count_as_in_released_versions() {
        assert_eq!(count_fields(&(true, 7_u8, [0_u8; 32], None::<u32>)), 0);
        assert_eq!(count_fields(&(1_u16, 1_u32, u64::MAX, -1_i32, Some(1_u128))), 5);
        assert_eq!(count_fields(&("", "text")), 4);
        assert_eq!(count_fields(&(vec![0_u8; 100], vec![0_u16; 100])), 102);
        assert_eq!(count_fields(&BTreeMap::from([("a", "b"), ("c", "d")])), 9);
        assert_eq!(count_fields(&IpAddr::from([192, 0, 2, 1])), 1);

        let text = Some("text".to_owned());
        let shapes = [Shape::Unit, Shape::Newtype(1), Shape::Tuple(1, 1), Shape::Struct { flag: true, text }];
        assert_eq!(shapes.each_ref().map(count_fields), [1, 2, 2, 3]);
    }
}
