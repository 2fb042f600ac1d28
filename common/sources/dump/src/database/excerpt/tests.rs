//! Tests which definitions and how many bytes the excerpts of a table need.

use super::*;
use crate::{
    blocks::Indexed,
    toc::testing::{Object, block, contents},
};
use std::io::{self, Cursor};

/// The dependencies that `pg_dump` records for a small schema, and `others` unrelated tables that use its sequence.
fn shop(others: u32) -> Vec<Object> {
    let new = Object::new;
    let mut objects = vec![
        new(1, "ENCODING", "ENCODING", &[]),
        new(2, "EXTENSION", "citext", &[]),
        new(3, "TYPE", "status", &[]),
        new(4, "SEQUENCE", "ids", &[]),
        new(5, "FUNCTION", "is_vip(integer)", &[]),
        new(10, "TABLE", "customers", &[2]),
        new(11, "CONSTRAINT", "customers customers_pkey", &[10]),
        new(12, "INDEX", "customers_name_idx", &[10]),
        new(20, "TABLE", "orders", &[3, 4]),
        new(21, "TABLE", "early", &[3, 4, 20]),
        new(22, "TABLE", "late", &[3, 4, 20]),
        new(23, "TABLE ATTACH", "early", &[21, 20]),
        new(24, "TABLE ATTACH", "late", &[22, 20]),
        new(25, "FK CONSTRAINT", "orders orders_customer_fkey", &[20, 10, 11]),
        new(26, "ACL", "TABLE orders", &[20]),
        new(27, "VIEW", "totals", &[20]),
        new(30, "TABLE", "parent", &[]),
        new(31, "DEFAULT", "parent id", &[30, 4]),
        new(32, "TABLE", "child", &[30]),
        new(33, "TABLE", "sibling", &[30]),
        new(40, "TABLE", "Odd \"a.b\"", &[]),
        new(41, "TABLE", &"x".repeat(63), &[]),
        Object {
            create: "CREATE TABLE public.computed (a int, b bool GENERATED ALWAYS AS (public.is_vip(a)) STORED);",
            ..new(50, "TABLE", "computed", &[5])
        },
    ];
    for id in (100..).step_by(2).take(others as usize) {
        objects.push(Object::new(id, "TABLE", &format!("other_{id}"), &[]));
        objects.push(Object::new(
            id + 1,
            "DEFAULT",
            &format!("other_{id} id"),
            &[id, 4],
        ));
    }
    objects
}

fn selected(objects: &[Object], table: &str, condition: Option<&str>) -> Option<Vec<i32>> {
    let contents = Contents::read(&mut &contents(objects)[..]).unwrap();
    let request = Extraction {
        database: "scratch",
        tables: &[table],
        condition,
    };
    let entries = selection::select(&contents.entries, &request, true)?;
    Some(entries.iter().map(|entry| entry.id).collect())
}

#[test]
fn the_definitions_of_a_table_do_not_grow_with_unrelated_tables() {
    for others in [0, 3000] {
        let shop = shop(others);
        let select = |table| selected(&shop, table, None).unwrap();
        assert_eq!(
            select("orders"),
            [1, 2, 3, 4, 10, 11, 20, 21, 22, 23, 24, 25, 26, 27]
        );
        assert_eq!(
            select("customers"),
            [1, 2, 3, 4, 10, 11, 12, 20, 21, 22, 23, 24, 25]
        );
        assert_eq!(select("early"), [1, 2, 3, 4, 20, 21, 23]);
        assert_eq!(select("child"), [1, 2, 4, 30, 31, 32]);
    }
}

#[test]
fn names_are_found_in_every_spelling() {
    let shop = shop(0);
    let long = "x".repeat(70);
    for (name, id) in [
        ("PUBLIC . Child", 32),
        (r#""public"."Odd ""a.b""""#, 40),
        (long.as_str(), 41),
    ] {
        assert!(selected(&shop, name, None).unwrap().contains(&id), "{name}");
    }
}

#[test]
fn unrecorded_dependencies_prevent_a_selection() {
    let mut shop = shop(0);
    // The first table could belong to the extension.
    for table in ["other.child", "computed"] {
        assert_eq!(selected(&shop, table, None), None, "{table}");
    }
    for condition in [
        "id IN (SELECT id FROM orders)",
        "id IN (TABLE vips)",
        "IS_VIP(id)",
    ] {
        assert_eq!(selected(&shop, "child", Some(condition)), None, "{condition}");
    }
    let local = Some("id IN (1, 2) AND state::status = 'new'");
    assert_eq!(selected(&shop, "child", local).unwrap(), [1, 2, 3, 4, 30, 31, 32]);
    shop.push(Object::rows(60, "spatial_ref_sys", 59));
    assert_eq!(selected(&shop, "child", local), None);
}

/// An archive that counts the bytes that are read and reserved.
struct Counted {
    archive: Cursor<Vec<u8>>,
    read: usize,
    reserved: u64,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.archive.read(buffer)?;
        self.read += len;
        Ok(len)
    }
}

impl Seek for Counted {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.archive.seek(position)
    }
}

impl Stored for Counted {
    fn reserve(&mut self, len: u64) -> Result<()> {
        self.reserved += len;
        Ok(())
    }
}

/// Returns the excerpt with the rows of `public.small`.
fn excerpt(archive: &[u8], offsets: &BlockOffsets) -> (Result<Vec<u8>>, Counted) {
    let mut stored = Counted {
        archive: Cursor::new(archive.to_vec()),
        read: 0,
        reserved: 0,
    };
    let mut input = BufReader::with_capacity(BUFFER_LEN, &mut stored);
    let contents = Contents::read(&mut input).unwrap();
    let keys = HashSet::from([b"public\0small".to_vec()]);
    let mut output = Vec::new();
    let written = Blocks::new(input, offsets)
        .unwrap()
        .write_excerpt(&contents, &keys, &mut output);
    (written.map(|()| output), stored)
}

#[test]
fn the_rows_of_a_table_are_read_without_those_of_other_tables() {
    let row = "x".repeat(BUFFER_LEN);
    let large = [row.as_str(); 10];
    let small = block(5, &["1\n", "2\n"]);
    let start = contents(&[
        Object::rows(4, "before", 1),
        Object::rows(5, "small", 2),
        Object::rows(6, "after", 3),
    ]);
    let archive = [start, block(4, &large), small.clone(), block(6, &large)].concat();
    let mut indexed = Indexed::new(&archive[..]);
    io::copy(&mut indexed, &mut io::sink()).unwrap();
    let expected = [contents(&[Object::rows(5, "small", 2)]), small.clone()].concat();

    let (written, stored) = excerpt(&archive, &indexed.into_offsets());
    assert_eq!(written.unwrap(), expected);
    assert!(stored.read <= 2 * BUFFER_LEN, "{}", stored.read);
    assert_eq!(stored.reserved, small.len() as u64);

    // A dump without offsets is searched, and a missing block is an error.
    let no_offsets = BlockOffsets::new();
    assert_eq!(excerpt(&archive, &no_offsets).0.unwrap(), expected);
    assert!(excerpt(&archive[..BUFFER_LEN], &no_offsets).0.is_err());
}
