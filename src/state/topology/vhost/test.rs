use super::*;
use crate::test::{binding, declare, exchange, none, open, queue, to_queue};
use crate::{ExchangeKind, VhostTable, default_account};

const LEVEL: ClusterLevel = ClusterLevel::NEWEST;

#[test]
fn removing_a_queue_removes_its_name_and_its_auto_delete_exchange() {
    let mut topology = open();
    let id = declare(&mut topology, queue("q", none())).unwrap();
    let (queues, mut vhost) = (
        topology.queue_table(),
        Vhost::new("/", VhostSettings::default()),
    );
    let record = queues.get(id).unwrap();
    let mut source = exchange("x", ExchangeKind::Direct.name(), none());
    source.auto_delete = true;
    vhost.add_exchange(source, LEVEL, || 0).unwrap();
    let bind = || binding("x", to_queue("q"), "key", none());
    assert!(vhost.bind(bind(), queues).is_err());

    vhost.put_queue(record);
    assert_eq!(
        [(); 2].map(|()| vhost.bind(bind(), queues).unwrap()),
        [true, false]
    );
    let mut removed = Removed::default();
    vhost.remove_queue(record, &mut removed);
    assert_eq!(removed.exchanges.len(), 1);
    assert!(vhost.queue_named(b"q").is_none() && vhost.exchanges().get("x").is_none());
}

#[test]
fn account_number_belongs_to_one_vhost_until_that_is_removed() {
    let mut table = VhostTable::default();
    table.insert(Vhost::new("a", VhostSettings::default()));
    assert!(table.set_account("a", default_account("b")).unwrap());
    table.insert(Vhost::new("b", VhostSettings::default()));
    table.assign_missing_accounts();
    assert_eq!(table.of_account(default_account("b") + 1), Some("b"));
    assert!(table.set_account("b", default_account("b")).is_err());

    table.remove("a", &mut Removed::default());
    assert!(table.set_account("b", default_account("b")).unwrap());
    assert_eq!(table.of_account(default_account("b") + 1), None);
}
