//! Stored keys and ciphertext, which every later release has to open. Another library has computed them from the description.

use crate::*;
use s3_protocol::{PACKAGE_DATA_BYTES, SealedStoreKey};
use std::path::Path;

const MASTER_KEY: [u8; 32] = [1; 32];
const CUSTOMER_KEY: [u8; 32] = [4; 32];
const MASTER_KEY_ID: &str = "04249d4e2d37bdd2";
const STORE_KEY_ID: KeyId = KeyId([5; 8]);
const STORE_KEY: &str = "06060606060606060606060606060606060606060606060606060606060606067813ecb542891180\
    017a6ebb7a51eb69c22782af15f4f22a705a4a4d1177618eb5a835f308fdb30edf67cb4c44337be2";
const DATA_KEY_BY_STORE: &str = "01050505050505050507070707070707070707070707070707070707070707070707070707070707\
    07d1e4a2ce30869c20694dbc2d1a3113a2db1053cc65d7109c54d39d422dd6707fb89179ff41fa2bb77024d52b79ef6347";
const DATA_KEY_BY_CUSTOMER: &str = "0208080808080808080808080808080808080808080808080808080808080808086c4a92a5dd76a5\
    214f4d55a483ed69bf26f664e4342bb99925f76bde72bdd1f5ef2d2418e1bb010b5ee142a3915991b0";
/// The second package of part 3.
const PACKAGE: &str = "090909090909090909090909c4ed28a8189c3a325106eac311a45cf56665fc21b8a0";
const ETAG_OF_ZEROES: &str = "ea389453301259c1d38aa33097ef0243";

#[test]
fn stored_keys_and_ciphertext_open() {
    let masters = MasterKeys::parse(&hex::encode(MASTER_KEY), Path::new("file")).unwrap();
    let master = masters.newest().unwrap().id();
    assert_eq!(master.to_string(), MASTER_KEY_ID);

    let sealed = SealedStoreKey { id: STORE_KEY_ID, master, sealed: hex::decode(STORE_KEY).unwrap() };
    let store_key = StoreKey::open(&sealed, &masters).unwrap();
    let customer_key = CustomerKey::new(CUSTOMER_KEY);

    let size = PACKAGE_DATA_BYTES + 6;
    let span = PackageSpan { part: 3, size, wanted: PACKAGE_DATA_BYTES..size };
    for (sealed, wrapper) in [
        (DATA_KEY_BY_STORE, KeyWrapper::Store(&store_key)),
        (DATA_KEY_BY_CUSTOMER, KeyWrapper::Customer(&customer_key)),
    ] {
        let key = DataKey::open(&hex::decode(sealed).unwrap(), wrapper).unwrap();
        let mut package = hex::decode(PACKAGE).unwrap();
        let data = span.open(&key, &mut package).unwrap();

        assert_eq!(&package[data], b"stored");
        assert_eq!(hex::encode(key.conceal_md5([0; 16])), ETAG_OF_ZEROES);
    }
}
