//! The argument type that lets a caller identify a stream by name or by ID.

use crate::ids::StreamId;

/// A stream or collection, identified by its name or by its [`StreamId`]. Convert from either.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamName {
    pub(crate) id: StreamId,
    pub(crate) name: Option<Box<str>>,
}

impl From<StreamId> for StreamName {
    #[inline]
    fn from(id: StreamId) -> Self {
        StreamName { id, name: None }
    }
}

impl From<String> for StreamName {
    fn from(name: String) -> Self {
        match name.parse::<StreamId>() {
            Ok(id) => id.into(),
            Err(_) => StreamName { id: StreamId::named(&name), name: Some(name.into()) },
        }
    }
}

impl From<&String> for StreamName {
    fn from(name: &String) -> Self {
        name.clone().into()
    }
}

impl From<&str> for StreamName {
    fn from(name: &str) -> Self {
        name.to_owned().into()
    }
}
