//! Tests of moving replicas between brokers.

use crate::support::*;

#[test]
fn a_reassignment_that_keeps_the_factor_cannot_change_it() {
    simulate_seed(1, 3, 1, async |cluster| {
        let admin = cluster.admin();
        let reassign = async |ids: &[i32]| {
            let results = admin.reassign_keeping_factor([(at(0), Some(ids.to_vec()))].into()).await;
            results.unwrap().one().map_err(|error| error.code())
        };

        assert_eq!(reassign(&[3, 2]).await, Err(Some(ErrorCode::INVALID_REPLICATION_FACTOR)));
        assert_eq!(reassign(&[3, 2, 1]).await, Ok(()));
        admin.reassign([(at(0), Some(vec![3, 2]))].into()).await.unwrap().one().unwrap();
    });
}
