//! Fuzzes the decoding of catalog records and Raft log entries. Arbitrary bytes must either fail to decode or survive a
//! round trip.

#![no_main]

use holdfast_controller::{
    catalog::{
        Proposal, Reply, kv, model,
        store::{Applied, LogId},
    },
    raft::types::{Entry, Vote},
};
use libfuzzer_sys::fuzz_target;
use serde::{Serialize, de::DeserializeOwned};

fuzz_target!(|bytes: &[u8]| {
    let [which, record @ ..] = bytes else { return };
    match which % 20 {
        0 => check_round_trip::<Entry>(record),
        1 => check_round_trip::<Proposal>(record),
        2 => check_round_trip::<Reply>(record),
        3 => check_round_trip::<Applied>(record),
        4 => check_round_trip::<Option<LogId>>(record),
        5 => check_round_trip::<Vote>(record),
        6 => check_round_trip::<model::Meta>(record),
        7 => check_round_trip::<model::Vault>(record),
        8 => check_round_trip::<model::VaultUse>(record),
        9 => check_round_trip::<model::Agent>(record),
        10 => check_round_trip::<model::Token>(record),
        11 => check_round_trip::<model::Source>(record),
        12 => check_round_trip::<model::Job>(record),
        13 => check_round_trip::<model::Session>(record),
        14 => check_round_trip::<model::Snapshot>(record),
        15 => check_round_trip::<model::Pack>(record),
        16 => check_round_trip::<model::Store>(record),
        17 => check_round_trip::<model::GcRun>(record),
        18 => check_round_trip::<model::Audit>(record),
        _ => check_round_trip::<model::AdminKey>(record),
    }
});

fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    let Ok(record) = kv::decode::<T>(bytes) else {
        return;
    };
    let encoded = kv::encode(&record).expect("a decoded record encodes");
    let decoded: T = kv::decode(&encoded).expect("an encoded record decodes");
    assert_eq!(kv::encode(&decoded).expect("the record encodes again"), encoded);
}
