//! The encoding of a message's [`Annotations`], in a command and between nodes.

use crate::set::Annotations;
use leveret_base::coding::{Reader, Truncated, Writer};

/// Appends the number of annotations, and then each name and value.
pub fn put_annotations(out: &mut impl Writer, annotations: &Annotations) {
    out.put_varint(annotations.len() as u64);
    for (name, value) in annotations {
        out.put_blob(name.as_bytes());
        out.put_blob(value);
    }
}

/// Reads the output of [`put_annotations`].
///
/// # Errors
/// The input is incomplete.
pub fn get_annotations(reader: &mut Reader<'_>) -> Result<Annotations, Truncated> {
    (0..reader.varint()?)
        .map(|_| Ok((reader.text()?, reader.blob()?.to_vec())))
        .collect()
}
