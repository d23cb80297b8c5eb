"""Every command that hands over data, with stalled readers and cut connections."""
