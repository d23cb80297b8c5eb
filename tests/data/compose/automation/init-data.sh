#!/bin/sh
echo created > /var/lib/postgresql/data/role
