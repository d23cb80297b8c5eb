#!/bin/sh
wget -q -O /files/migrated http://postgres:5432
