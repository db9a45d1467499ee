# The example installs its libraries here, so that it needs no builder. Your own service would have a
# Dockerfile, and `build` in the Compose file.
set -e
python -c 'import flask, psycopg2, redis' 2> /dev/null || pip install flask psycopg2-binary redis
exec python -u /app/api.py
