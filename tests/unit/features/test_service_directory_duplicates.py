"""The directory tolerates a service that lists one address twice."""

from ipaddress import ip_address

from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Definition, Service, ServiceId


def test_a_service_with_a_repeated_address_can_be_removed():
    directory, id_, vip = Directory(), ServiceId("web"), ip_address("10.32.0.80")
    directory.put_service(id_, Service(id_, Definition(()), (vip, vip)))
    assert directory.put_service(id_, None) == {id_}
    assert directory.find_by_address(vip) is None
