//! Read-only views of structs, lists and maps in a JSON document.

use std::marker::PhantomData;

use serde_json::Value;

use crate::object::Object;

/// A type that can be read from any JSON value. A value of another type reads as absent.
pub trait Read<'a> {
    fn read(value: &'a Value) -> Self;
}

macro_rules! scalar {
    ($type:ty, $method:ident) => {
        impl<'a> Read<'a> for $type {
            fn read(value: &'a Value) -> Self {
                value.$method().unwrap_or_default()
            }
        }

        impl<'a> Read<'a> for Option<$type> {
            fn read(value: &'a Value) -> Self {
                value.$method()
            }
        }
    };
}

scalar!(&'a str, as_str);
scalar!(i64, as_i64);
scalar!(bool, as_bool);

/// A view of a value whose schema type is `M`. Use it through its aliases, such as [`super::Pod`].
pub struct View<'a, M>(&'a Value, PhantomData<M>);

impl<'a, M> View<'a, M> {
    pub fn of(object: &'a Object) -> Self {
        Self::new(&object.0)
    }

    pub fn new(value: &'a Value) -> Self {
        View(value, PhantomData)
    }

    pub fn exists(self) -> bool {
        !self.0.is_null()
    }

    /// The underlying JSON, including unknown fields; null if the value is absent.
    pub fn json(self) -> &'a Value {
        self.0
    }

    pub(super) fn field<T: Read<'a>>(self, name: &str) -> T {
        T::read(&self.0[name])
    }
}

impl<M> Clone for View<'_, M> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M> Copy for View<'_, M> {}

impl<'a, M> Read<'a> for View<'a, M> {
    fn read(value: &'a Value) -> Self {
        Self::new(value)
    }
}

impl<M> From<View<'_, M>> for Value {
    fn from(view: View<'_, M>) -> Value {
        view.0.clone()
    }
}

/// An iterator over a list field.
#[derive(Clone)]
pub struct List<'a, T> {
    value: &'a Value,
    rest: std::slice::Iter<'a, Value>,
    item: PhantomData<T>,
}

impl<'a, T: Read<'a>> List<'a, T> {
    pub fn exists(&self) -> bool {
        self.value.is_array()
    }

    pub fn is_empty(&self) -> bool {
        self.rest.as_slice().is_empty()
    }

    /// The only item; `None` if there are none or several.
    pub fn only(mut self) -> Option<T> {
        self.next().filter(|_| self.is_empty())
    }

    /// The whole list as JSON; null if it is absent.
    pub fn json(&self) -> &'a Value {
        self.value
    }
}

impl<'a, T: Read<'a>> Iterator for List<'a, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.rest.next().map(T::read)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.rest.size_hint()
    }
}

impl<'a, T: Read<'a>> ExactSizeIterator for List<'a, T> {}

impl<'a, T> Read<'a> for List<'a, T> {
    fn read(value: &'a Value) -> Self {
        List { value, rest: value.as_array().map_or(&[][..], Vec::as_slice).iter(), item: PhantomData }
    }
}

impl<T> From<List<'_, T>> for Value {
    fn from(list: List<'_, T>) -> Value {
        list.value.clone()
    }
}

/// A view of a map with string keys, such as labels.
#[derive(Clone, Copy)]
pub struct Map<'a, T>(&'a Value, PhantomData<T>);

impl<'a, T: Read<'a>> Map<'a, T> {
    pub fn exists(self) -> bool {
        self.0.is_object()
    }

    pub fn is_empty(self) -> bool {
        self.as_object().is_none_or(serde_json::Map::is_empty)
    }

    pub fn get(self, key: &str) -> Option<T> {
        self.0.get(key).filter(|value| !value.is_null()).map(T::read)
    }

    pub fn iter(self) -> impl Iterator<Item = (&'a str, T)> {
        self.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), T::read(value)))
    }

    pub fn as_object(self) -> Option<&'a serde_json::Map<String, Value>> {
        self.0.as_object()
    }

    /// The underlying JSON; null if the map is absent.
    pub fn json(self) -> &'a Value {
        self.0
    }
}

impl<'a> Map<'a, super::Amount<'a>> {
    /// The amount of a resource; `None` if it is absent or invalid.
    pub fn quantity(self, resource: &str) -> Option<crate::quantity::Quantity> {
        self.get(resource)?.quantity()
    }
}

impl<'a, T> Read<'a> for Map<'a, T> {
    fn read(value: &'a Value) -> Self {
        Map(value, PhantomData)
    }
}

impl<T> From<Map<'_, T>> for Value {
    fn from(map: Map<'_, T>) -> Value {
        map.0.clone()
    }
}
