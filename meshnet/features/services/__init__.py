"""Services: one VIP and one name for many containers; see docs/guides/services.md."""
