//! Builds small archives for tests.

use super::BLOCK_ROWS;

const NULL_TEXT: [u8; 5] = [1, 1, 0, 0, 0];

/// An entry in the schema `public`.
pub(crate) struct Object {
    pub id: u32,
    pub kind: &'static str,
    pub name: String,
    pub needs: Vec<u32>,
    pub create: &'static str,
}

impl Object {
    pub fn new(id: u32, kind: &'static str, name: &str, needs: &[u32]) -> Self {
        Self {
            id,
            kind,
            name: name.into(),
            needs: needs.into(),
            create: "",
        }
    }

    /// The entry for the rows of a table.
    pub fn rows(id: u32, name: &str, table: u32) -> Self {
        Self::new(id, "TABLE DATA", name, &[table])
    }

    fn encode(&self) -> Vec<u8> {
        let has_block = self.kind == "TABLE DATA";
        let mut bytes = [integer(self.id), integer(has_block.into())].concat();
        bytes.extend(["0", "0", self.name.as_str(), self.kind].map(text).concat());
        bytes.extend(integer(if has_block { 3 } else { 2 }));
        let strings = [self.create, "", "", "public", "", "", "owner", "false"];
        bytes.extend(strings.map(text).concat());
        bytes.extend(self.needs.iter().flat_map(|id| text(&id.to_string())));
        bytes.extend(NULL_TEXT);
        bytes.push(if has_block { 1 } else { 3 });
        bytes.extend([0; 8]);
        bytes
    }
}

pub(crate) fn integer(value: u32) -> Vec<u8> {
    [&[0][..], &value.to_le_bytes()].concat()
}

pub(crate) fn text(text: &str) -> Vec<u8> {
    [integer(text.len() as u32), text.into()].concat()
}

/// The header and the table of contents, as PostgreSQL 15 writes them to a pipe.
pub(crate) fn contents(objects: &[Object]) -> Vec<u8> {
    let mut bytes = b"PGDMP\x01\x0e\x00\x04\x08\x01".to_vec();
    // The compression level and the time.
    bytes.extend(integer(0).repeat(8));
    bytes.extend(["shop", "15", "15"].map(text).concat());
    bytes.extend(integer(objects.len() as u32));
    bytes.extend(objects.iter().flat_map(Object::encode));
    bytes
}

pub(crate) fn block(id: u32, rows: &[&str]) -> Vec<u8> {
    let rows = rows.iter().copied().flat_map(text).collect();
    [vec![BLOCK_ROWS], integer(id), rows, integer(0)].concat()
}
