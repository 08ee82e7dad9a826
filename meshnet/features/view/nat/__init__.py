"""Records what packet samples do not show about VIPs: their translations and rejections."""
