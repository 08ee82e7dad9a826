"""IGMP and MLD snooping (RFC 4541): which peers need the traffic of which multicast group."""
