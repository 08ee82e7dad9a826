"""The roster of a locked mesh: who is a member, and the gate that keeps other peers out."""
