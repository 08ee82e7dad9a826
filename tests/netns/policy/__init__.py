"""Network policy, judged by real packets."""
