"""Programs as hosts on the overlay: `meshnet.join` and `meshnet run` (docs/guides/programs.md).

The program (`overlay`, `commands`) starts a *peer process* (`peer`), and calls it over a socket
(`calls`). That process owns a private network namespace (`namespaces`), where it applies the mesh's
services and policies. A command also gets private `files`, and optionally `egress`; its overlay
lasts as long as its processes. The library removes departed programs (`meshnet.aio.reaper`).

- Offers: nothing to other features.
- Needs: `dns` for name resolution; `endpoints` for the program's record; `firewall` for the parser
  of networks; `ipam` for its address; `policy`, `routes` and `services` for enforcement, subnet
  routes and load balancing in its namespace.
"""

from __future__ import annotations

from meshnet.feature import Feature, LazyList

FEATURE = Feature("programs", commands=LazyList("meshnet.features.programs.commands:run"))
